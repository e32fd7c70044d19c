"""Traffic and checks for the copies of a group that has kept files."""


async def churn(client, jobs=40):
    for _ in range(jobs):
        await client.send("jobs", bytes(8_000))
        await client.ack(await client.receive("jobs", wait=5))


def groups(site):
    return [each for node in site.nodes.values() for at, each in node.host.groups.items() if at]


def check_unharmed(site):
    for group in groups(site):
        list(group.log.scrub())
        assert not group.log.damage
