"""Credit on the leader: which entry holds the DELIVER, who is served, and who is notified."""

import pytest
from support.server_world import ServerCluster, bodies_of

from raftq.base.wire import requests
from raftq.base.wire.frames import FrameKind, encode_frame

LONG = 20_000_000


@pytest.fixture
def world():
    with ServerCluster() as world:
        yield world
        assert world.failures == []


class Site:
    """A queue of one partition, and a connection to its leader."""

    def __init__(self, world, **config):
        self.world = world
        self.queue = world.connect().create("q", partitions=1, **config)
        self.number = self.queue["partitions"][0]["group"]
        self.leader = world.leader(self.number)
        self.group = world.group(self.leader, self.number)
        self.client = world.connect(self.leader)

    def waiting(self, node=None, **changes):
        """A new consumer's connection and session, and the reply to its waiting receive."""
        client = self.world.connect(node or self.leader)
        session = client.open_session(self.number)
        heard = client.ask_receive(session, self.queue, **{"wait_us": LONG} | changes)
        self.world.run(0.02)
        return client, session, heard

    def entries(self):
        self.world.run(0.015)
        return self.group.raft.last_index


@pytest.mark.soak_cases("plain-True", "small-False", "early-False")
@pytest.mark.parametrize("forwarded", [False, True])
@pytest.mark.parametrize(
    "options", [{}, {"producer": 7}, {"acks": requests.ACKS_LEADER}], ids=["plain", "small", "early"]
)
def test_a_publish_and_its_delivery_are_one_entry(world, options, forwarded):
    site = Site(world)
    other = next(name for name in world.names if name != site.leader)
    client, _, heard = site.waiting(other if forwarded else None)
    before = site.entries()
    site.client.publish(site.queue, [b"x"], **options)
    assert bodies_of(client.delivered(heard)) == [b"x"]
    assert site.entries() == before + 1
    world.until(lambda: world.digests_agree(site.number))


def test_every_subscription_shares_the_entry(world):
    site = Site(world)
    waiting = [site.waiting(subscription=name) for name in ("default", "audit", "billing")]
    before = site.entries()
    site.client.publish(site.queue, [b"x"])
    assert [bodies_of(client.delivered(heard)) for client, _, heard in waiting] == [[b"x"]] * 3
    assert site.entries() == before + 1


def test_an_ack_that_unblocks_a_key_shares_its_entry_with_the_next_delivery(world):
    site = Site(world, ordering="key")
    site.client.publish(site.queue, [b"1", b"2"], keys=[b"a", b"a"])
    first, session, heard = site.waiting(max_messages=1)
    second, _, blocked = site.waiting()
    before = site.entries()
    first.settle(session, site.queue, first.delivered(heard))
    assert bodies_of(second.delivered(blocked)) == [b"2"]
    assert site.entries() == before + 1


def test_nothing_is_delivered_before_the_entry_commits(world):
    site = Site(world)
    _, _, heard = site.waiting()
    world.isolate(site.leader)
    site.client.ask_publish(site.queue, [b"x"])
    world.until(lambda: heard)
    assert heard[0][0] == FrameKind.ERROR


def test_a_burst_is_divided_among_waiting_receives(world):
    site = Site(world)
    waiting = [site.waiting(max_messages=10) for _ in range(4)]
    site.client.publish(site.queue, [b"x"] * 6)
    assert [len(bodies_of(client.delivered(heard))) for client, _, heard in waiting] == [2, 2, 1, 1]


def test_credit_that_got_nothing_keeps_its_turn(world):
    site = Site(world)
    (first, _, heard), (_, _, later) = site.waiting(), site.waiting()
    site.client.publish(site.queue, [b"later"], delay_us=LONG)
    before = site.entries()
    world.run(1)
    assert site.entries() == before
    site.client.publish(site.queue, [b"now"])
    assert bodies_of(first.delivered(heard)) == [b"now"]
    assert later == []


def test_a_message_that_is_expired_on_arrival_is_not_delivered(world):
    site = Site(world)
    client, _, heard = site.waiting()
    site.client.publish(site.queue, [b"expired"], expire=[site.group.raft.log_time() - LONG])
    world.run(0.1)
    site.client.publish(site.queue, [b"fresh"])
    assert bodies_of(client.delivered(heard)) == [b"fresh"]


def test_a_cancel_during_a_delivery_is_answered_with_the_messages(world):
    site = Site(world)
    client, _, heard = site.waiting()
    before = site.entries()
    site.client.ask_publish(site.queue, [b"x"])
    world.until(lambda: site.group.raft.last_index > before)
    client.transport.writelines(encode_frame(FrameKind.CANCEL, heard.stream))
    assert bodies_of(client.delivered(heard)) == [b"x"]


def test_only_messages_without_credit_notify_a_watch_each(world):
    site = Site(world)
    watches = [site.waiting(notify_only=True)[2] for _ in range(5)]
    client, _, heard = site.waiting(max_messages=1)
    site.client.publish(site.queue, [b"1", b"2", b"3"])
    assert bodies_of(client.delivered(heard)) == [b"1"]
    world.run(0.01)
    assert [bool(each) for each in watches] == [True, True, False, False, False]


def test_an_unused_notification_is_passed_on_at_once(world):
    site = Site(world)
    client, session, first = site.waiting(notify_only=True)
    watches = [site.waiting(notify_only=True)[2] for _ in range(2)]
    site.client.publish(site.queue, [b"x"])
    assert client.delivered(first) == FrameKind.READY
    client.receive(session, site.queue, notify_only=True, max_messages=0)
    world.run(0.005)
    assert [bool(each) for each in watches] == [True, False]


def test_credit_of_a_replaced_connection_does_not_strand_the_message(world):
    site = Site(world)
    _, session, fenced = site.waiting()
    client, _, heard = site.waiting()
    site.client.control(do="attach", group=site.number, session=session.id, attachment=1, last_seen=0)
    site.client.publish(site.queue, [b"x"])
    assert bodies_of(client.delivered(heard, seconds=0.02)) == [b"x"]
    assert fenced[0][0] == FrameKind.ERROR


def test_waiting_receives_share_their_timers(world):
    site = Site(world)
    client, session, _ = site.waiting()
    for _ in range(200):
        client.ask_receive(session, site.queue, wait_us=LONG, notify_only=True)
        world.run(0.001)
    assert len(world.nodes[site.leader].receive_handler.dispatcher._timeouts._due) <= 2
