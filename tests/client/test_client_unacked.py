"""What a consumer counts as being in its hands."""

from types import SimpleNamespace

from raftq.client.consuming.prefetch import UnackedMessages


class Source(SimpleNamespace):
    __hash__ = object.__hash__


def source(start, stop):
    return Source(start=start, stop=stop, partition=0, delivery=7, target="orders", batch=Source(data=bytes(100)))


def messages(source, *offsets):
    return [SimpleNamespace(source=source, offset=offset) for offset in offsets]


def ranges(in_hand):
    return [(item.start, item.stop) for item in in_hand.ranges().get("orders", ())]


def test_received_messages_count_as_unacked_until_settled():
    in_hand, run = UnackedMessages(), source(5, 8)
    arrived = messages(run, 5, 6, 7)
    in_hand.add(arrived)
    in_hand.end(arrived[1:2])
    assert (in_hand.count, ranges(in_hand)) == (2, [(5, 6), (7, 8)])
    assert in_hand.bytes == 100
    in_hand.end(arrived)
    assert in_hand.bytes == 0
    assert (in_hand.count, ranges(in_hand)) == (0, [])


def test_messages_that_could_not_be_opened_do_not_count_as_unacked():
    """It would be extended, and what the nodes answer would lower the count of others."""
    in_hand, run = UnackedMessages(), source(5, 9)
    in_hand.add([*messages(run, 5, 8), *messages(source(20, 21), 20)])
    assert (in_hand.count, ranges(in_hand)) == (3, [(5, 6), (8, 9), (20, 21)])
