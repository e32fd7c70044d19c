"""The partition planner, on clusters that the ring has filled."""

import random
from collections import Counter

import pytest

from raftq.base.placement import Ring
from raftq.base.placement.partition_planner import PartitionBundle, PartitionPlanner

GB = 10**9
ROOM = {f"n{number}": 10**6 * GB for number in range(1, 20)}
KINDS = ("idle", "even", "skewed")


def plan_partitions(bundles, groups, room):
    planner = PartitionPlanner(bundles, groups, room)
    for _ in planner.steps():
        pass
    return planner.moves()


def groups(count):
    return {number: (f"n{number}",) for number in range(1, count + 1)}


def queue(number, partitions, group, **weights):
    return [PartitionBundle(((number, each),), group, **weights) for each in range(partitions)]


def filled(chance, count, partitions, kind):
    """Queues of mixed sizes. The bytes and traffic of skewed ones differ by orders of magnitude."""
    ring, load, bundles = Ring(list(groups(count))), Counter(), []
    while len(bundles) < partitions:
        number = chance.randrange(1, 1 << 32)
        stored, traffic = (0, 0) if kind == "idle" else (GB, 1_000)
        if kind == "skewed":
            stored, traffic = chance.lognormvariate(18, 1.5), chance.lognormvariate(5, 1.5)
        for partition in range(chance.choice([1, 1, 3, 4, 8, 12, 32])):
            group = ring.place(number, partition, load)
            load[group] += 1
            weights = (int(each * chance.uniform(0.8, 1.2)) for each in (stored, traffic))
            bundles.append(PartitionBundle(((number, partition),), group, *weights))
    return bundles


def rebalanced(bundles, count, room=ROOM):
    """The bundles afterwards, and how many partitions have moved."""
    moves = plan_partitions(bundles, groups(count), room)
    targets = {move.bundle.parts: move.target for move in moves}
    assert len(targets) == len(moves)
    after = [each._replace(group=targets.get(each.parts, each.group)) for each in bundles]
    return after, sum(map(len, targets))


def counts(bundles):
    return sorted(Counter(each.group for each in bundles).values())


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("count", [1, 2, 3, 5, 8])
def test_a_new_group_costs_little_more_than_its_share_and_the_result_is_stable(kind, count):
    for seed in range(6):
        chance = random.Random(seed)
        bundles = filled(chance, count, count * chance.choice([3, 10, 30]), kind)
        bundles, _ = rebalanced(bundles, count)
        bundles, moved = rebalanced(bundles, count + 1)
        assert 10 * moved * (count + 1) <= 13 * len(bundles)
        assert moved or kind == "skewed"
        noisy = [b._replace(traffic=int(b.traffic * chance.uniform(0.8, 1.2))) for b in bundles]
        assert rebalanced(bundles, count + 1)[1] == rebalanced(noisy, count + 1)[1] == 0


@pytest.mark.parametrize("kind", KINDS)
def test_any_placement_settles_in_one_plan_whatever_the_order(kind):
    for seed in range(15):
        chance, count = random.Random(seed), 2 + seed % 5
        bundles = [
            each._replace(group=min(chance.randint(1, count), chance.randint(1, count)))
            for each in filled(chance, count, 40, kind)
        ]
        plan = plan_partitions(bundles, groups(count), ROOM)
        chance.shuffle(bundles)
        assert plan_partitions(bundles, groups(count), ROOM) == plan
        assert rebalanced(rebalanced(bundles, count)[0], count)[1] == 0


def test_a_queue_from_one_group_is_spread_over_five():
    after, moved = rebalanced(queue(1, 12, 1, stored_bytes=GB), 5)
    assert (counts(after), moved) == ([2, 2, 2, 3, 3], 9)


def test_each_queue_is_spread_even_if_the_groups_are_even():
    after, _ = rebalanced(queue(1, 6, 1) + queue(2, 6, 2) + queue(3, 6, 3), 3)
    assert [counts(after[first : first + 6]) for first in (0, 6, 12)] == [[2, 2, 2]] * 3


@pytest.mark.parametrize("weight", ["stored_bytes", "traffic"])
def test_heavy_partitions_are_separated(weight):
    heavy = [PartitionBundle(((n, 0),), 1, **{weight: GB}) for n in range(1, 5)]
    light = [PartitionBundle(((n, 0),), 2) for n in range(5, 9)]
    after, _ = rebalanced(heavy + light, 2)
    assert {each.group for each in after[:4]} == {1, 2}


def test_a_few_bytes_and_messages_move_nothing():
    busy = [PartitionBundle(((n, 0),), 1, 10_000, 1) for n in range(1, 5)]
    assert rebalanced(busy + [PartitionBundle(((n, 0),), 2) for n in range(5, 9)], 2)[1] == 0


def test_a_single_hot_partition_does_not_wander():
    assert rebalanced([PartitionBundle(((1, 0),), 1, GB, 50_000)], 4)[1] == 0


def test_a_bundle_moves_whole_and_a_pinned_one_stays():
    pairs = [PartitionBundle(((1, n), (2, n)), 1, is_pinned=n < 2) for n in range(4)]
    after, moved = rebalanced(pairs, 2)
    assert ([each.group for each in after], moved) == ([1, 1, 2, 2], 4)


def test_groups_that_are_left_out_neither_give_nor_take():
    after, _ = rebalanced(queue(1, 4, 1) + queue(2, 9, 7), 2)
    assert Counter(each.group for each in after) == {1: 2, 2: 2, 7: 9}


def test_no_node_gets_more_than_it_has_room_for():
    after, _ = rebalanced(queue(1, 12, 1, stored_bytes=GB), 4, ROOM | {"n2": 0, "n3": GB + 1})
    held = Counter(each.group for each in after)
    assert (held[2], held[3]) == (0, 1)
    assert held[4] >= 3


def test_room_is_shared_by_the_groups_of_a_node():
    shared = {1: ("n1",), 2: ("n2",), 3: ("n2",)}
    assert len(plan_partitions(queue(1, 9, 1, stored_bytes=GB), shared, {"n2": 3 * GB})) == 3


def test_a_new_group_gets_mostly_what_the_ring_proposes_for_it():
    ring = Ring([1, 2])
    moves = plan_partitions(queue(1, 60, 1), groups(2), ROOM)
    assert sum(next(ring.preferences(*move.bundle.parts[0])) == 2 for move in moves) >= 24
