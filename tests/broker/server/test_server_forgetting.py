"""A node keeps nothing for sessions and queues that have ended."""

from support.server_world import ServerCluster, bodies_of

from raftq.base.limits import SECOND


def test_a_connection_forgets_expired_sessions_and_releases_the_others(monkeypatch):
    monkeypatch.setattr("raftq.broker.queue.administration.tick.SESSION_EXPIRES_US", 2 * SECOND)
    monkeypatch.setattr("raftq.broker.queue.state.group.SESSION_EXPIRES_US", 2 * SECOND)
    with ServerCluster("n1") as world:
        wire = world.connect()
        queue = wire.create("q", partitions=1, visibility_timeout=600)
        group = queue["partitions"][0]["group"]
        for _ in range(3):
            wire.open_session(group)
            world.run(5)
        live = [wire.open_session(group) for _ in range(2)]
        for session in live:
            wire.publish(queue, [b"held"])
            assert len(bodies_of(wire.receive(session, queue))) == 1
        [connection] = world.nodes["n1"].listener.connections.values()
        assert connection.sessions.in_group(group) == [each.id for each in live]
        wire.transport.abort()
        world.run(3)
        wire = world.connect()
        assert len(bodies_of(wire.receive(wire.open_session(group), queue))) == 2


def test_no_counters_stay_for_a_queue_that_is_sampled_while_it_is_deleted():
    with ServerCluster("n1", "n2", "n3") as world:
        wire = world.connect()
        queue = wire.create("q", partitions=1)
        group = queue["partitions"][0]["group"]
        wire.publish(queue, [b"a"])
        world.run(1)
        name = min(set(world.names) - {world.leader(0), world.leader(group)})
        watch, replica = world.nodes[name]._neighbours, world.group(name, group)
        replica.quarantine("it is to lag behind the metadata")
        wire.control(do="delete_queue", name="q", force=True)
        world.run(1)
        assert replica.machine.has_queue(queue["id"])
        watch.has_steady_traffic(0)
        assert watch.queues() == []
