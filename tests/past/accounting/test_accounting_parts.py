"""The map of ranges, the matcher and the sums of stretches."""

from random import Random

from raftq.past.accounting.balance import Balance
from raftq.past.accounting.queue_rules import wants
from raftq.past.accounting.range_map import RangeMap
from raftq.past.accounting.stretches import History, Stretch


def test_a_range_map_agrees_with_a_dict_across_pages():
    choose, ranges, plain = Random(1), RangeMap(), {}

    def flat(runs):
        return [(offset, value) for start, stop, value in runs for offset in range(start, stop)]

    for value in range(400):
        start = choose.choice((4_096, 8_192)) + choose.randrange(-40, 40)
        offsets = range(start, start + choose.choice((0, 1, 1, 5, 30, 4_100)))
        expected = [(offset, plain[offset]) for offset in offsets if offset in plain]
        assert flat(ranges.within(start, offsets.stop)) == expected
        if choose.random() < 0.5:
            ranges.put(start, offsets.stop, value)
            plain |= dict.fromkeys(offsets, value)
        else:
            assert flat(ranges.take(start, offsets.stop)) == expected
            for offset, _ in expected:
                del plain[offset]
        assert ranges.count == len(plain)
    assert flat(ranges) == flat(ranges.within(0, 1 << 62)) == sorted(plain.items())


def test_a_pattern_with_many_wildcards_does_not_backtrack():
    pattern = {"path": [".".join("#" * 100) + ".end"]}
    assert not wants(pattern, {"path": "a." * 2_000 + "other"})
    assert wants(pattern, {"path": "a." * 2_000 + "end"})


def stretch(move, ended_before, acknowledged, waiting, close="current"):
    ended = {"acknowledged": acknowledged}
    return Stretch(1, 0, "default", 0, move, ended_before, ended, waiting, 0, close)


def test_a_partition_that_returns_to_a_group_counts_each_message_once():
    first_group = [stretch(0, None, 3, 7, "interrupted"), stretch(2, 8, 1, 4)]
    second_group = [stretch(1, 3, 5, 2, "interrupted")]
    assert History([*first_group, *second_group]).balances({1: "orders"}) == (
        Balance(1, "default", "orders", stored=13, acknowledged=9, waiting=4),
    )
    assert History(first_group).balances({}) == (
        Balance(1, "default", stored=13, acknowledged=4, waiting=4, unchecked=5),
    )


def test_history_that_a_restore_has_undone_is_unchecked():
    history = History([stretch(0, None, 9, 1, "interrupted"), stretch(0, 4, 2, 1)])
    assert history.balances({}) == (Balance(1, "default", stored=7, acknowledged=2, waiting=1, unchecked=4),)


def test_dead_letters_still_count_after_their_subscription_was_created_anew():
    deleted = stretch(0, None, 3, 0, "deleted")._replace(dead=2)
    assert History([deleted, stretch(0, None, 1, 4)]).balances({}) == (
        Balance(1, "default", stored=10, acknowledged=4, dead=2, waiting=4),
    )
