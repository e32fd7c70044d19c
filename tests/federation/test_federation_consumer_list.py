"""A federated client lists each consumer once, whatever number of parts it receives from."""

from federation_world import numbered, simulate


def test_a_consumer_of_two_parts_has_one_row():
    async def scenario(_world, client):
        await client.create_queue("q", clusters=["a", "b"], visibility_timeout=600)
        await client.send_many("q", numbered(9), keys=numbered(9))
        held = []
        while len(held) < 9:
            held += await client.receive("q", max_messages=9, wait=5)
        assert {each.cluster for each in held} == {"a", "b"}
        [found] = await client.consumers("q")
        assert (found.name, found.in_flight) == (client.name, 9)
        places = {(each.cluster, (each.partition, each.offset), each.key) for each in held}
        assert (found.cluster, found.oldest_position, found.oldest_key) in places

    simulate(scenario, members="ab")
