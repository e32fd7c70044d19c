"""Plans which partitions should move to which Raft groups, to even out the load. The metadata leader runs the
planner during a rebalance. It does no I/O.

A *bundle* is a set of partitions that must move together. Its weight is the sum of its fractions of the
cluster's partitions, bytes and traffic; traffic counts twice. A group's load is the weight of its bundles.

1. A queue is skewed if one group has more than an even share of its partitions, by over a quarter of them.
   Such a queue is spread evenly, and no move skews a queue.
2. A group with under half the mean load is brought to the mean. So is one far above it: by a quarter with two
   groups, and by nearly half with many. Every such move narrows the gap between its two groups, so planning
   ends.
3. Rule 2 starts only if it would still apply with less traffic and fewer bytes in the source, and more in the
   target. Once started, it goes on by the measured figures. This hysteresis keeps noise from undoing a plan.
4. No group is filled beyond 1.3 times the mean number of partitions, or one above it. If the groups in use
   are balanced, each empty group causes at most that many moves.

Among the possible bundles, the planner prefers one that spreads its queue, then one that the hash ring would
place in the target.
"""

from collections import Counter
from collections.abc import Generator, Iterator, Mapping, Sequence
from heapq import heappop, heappush
from itertools import chain, islice
from typing import Final, NamedTuple

from xxhash import xxh3_64_intdigest

from raftq.base.ids import GroupId, PartitionNumber, QueueId
from raftq.base.limits import MIB
from raftq.base.placement.ring import Ring

Part = tuple[QueueId, PartitionNumber]

BYTES_MIN: Final = MIB
TRAFFIC_MIN: Final = 10
"""Per group. Smaller totals are treated as this large, so that they hardly count."""
BYTES_NOISE_PERCENT: Final = 10
TRAFFIC_NOISE_PERCENT: Final = 20

_SCALE: Final = 1 << 40
_CANDIDATES: Final = 64
"""Bundles compared for one move."""
_PER_STEP: Final = 100
"""Bundles or queues, where each takes little work."""


class PartitionBundle(NamedTuple):
    """Partitions of one group that move together. `traffic` is in messages per second."""

    parts: tuple[Part, ...]
    group: GroupId
    stored_bytes: int = 0
    traffic: int = 0
    is_pinned: bool = False


class BundleMove(NamedTuple):
    """One planned move, from the bundle's group."""

    bundle: PartitionBundle
    target: GroupId


class _WeightedBundle:
    """A bundle with its weight and its group in the plan so far.

    `noise` is how far the weight may be off. `home` is the group that the hash ring proposes.
    """

    __slots__ = ("bundle", "group", "home", "noise", "queues", "size", "weight")

    def __init__(self, bundle: PartitionBundle, home: GroupId, weight: int, noise: int) -> None:
        self.bundle = bundle
        self.group = bundle.group
        self.home = home
        self.weight = weight
        self.noise = noise
        self.size = len(bundle.parts)
        self.queues = Counter(queue for queue, _ in bundle.parts)


class PartitionPlanner:
    """Computes one plan. Run `steps` to its end, or for as long as is affordable; then take `moves`.

    `groups` has the nodes of each group that may give and take partitions; bundles elsewhere are
    ignored. `room` has the free disk space of each node that moves may use, in bytes.
    """

    def __init__(
        self, bundles: Sequence[PartitionBundle], groups: Mapping[GroupId, Sequence[str]], room: Mapping[str, int]
    ) -> None:
        self._bundles = [each for each in bundles if each.group in groups]
        self._nodes = {group: groups[group] for group in sorted(groups)}
        self._free_bytes = dict(room)
        self._in_group: dict[GroupId, dict[_WeightedBundle, None]] = {group: {} for group in self._nodes}
        self._proposed: dict[tuple[GroupId, GroupId], dict[_WeightedBundle, None]] = {}
        """By their group and the group that the ring proposes."""
        self._of_queue: dict[QueueId, list[_WeightedBundle]] = {}
        self._load: Counter[GroupId] = Counter()
        self._noise: Counter[GroupId] = Counter()
        self._count: Counter[GroupId] = Counter()
        self._spread: dict[QueueId, Counter[GroupId]] = {}
        self._limit: dict[QueueId, int] = {}
        self._mean = self._load_max = self._count_max = self._budget = 0
        self._moved: dict[_WeightedBundle, None] = {}

    @property
    def moved(self) -> int:
        """An upper bound for the number of `moves` so far."""
        return len(self._moved)

    def moves(self) -> list[BundleMove]:
        """At most one for each bundle, in the order in which they should start."""
        moved = (item for item in self._moved if item.group != item.bundle.group)
        return [BundleMove(item.bundle, item.group) for item in moved]

    def steps(self) -> Iterator[None]:
        """Does the work, and yields after each small part of it."""
        if len(self._nodes) < 2 or not self._bundles:
            return
        yield from self._weigh()
        yield from self._limit_moves()
        uneven: dict[GroupId, None] = {}
        while True:
            skewed, excess = yield from self._skewed()
            for queue in skewed:
                while self._spread_queue(queue):
                    yield
            if self._moved or any(self._choices({}, is_cautious=True)):
                while choice := next(self._choices(uneven, is_cautious=False), None):
                    self._move(*choice)
                    yield
            # Evening out may now allow a queue to be spread that could not be before.
            if not excess or (yield from self._skewed())[1] == excess:
                return

    def _weigh(self) -> Iterator[None]:
        bundles, groups = self._bundles, len(self._nodes)
        ring = Ring(list(self._nodes))
        partitions = sum(len(each.parts) for each in bundles)
        all_bytes = max(sum(each.stored_bytes for each in bundles), BYTES_MIN * groups)
        all_traffic = max(sum(each.traffic for each in bundles), TRAFFIC_MIN * groups)
        order: list[tuple[int, Part, PartitionBundle]] = []
        for number, bundle in enumerate(bundles, 1):
            heappush(order, (*_shuffled(bundle), bundle))
            if not number % _PER_STEP:
                yield
        while order:
            bundle = heappop(order)[2]
            of_bytes = _SCALE * bundle.stored_bytes // all_bytes
            of_traffic = 2 * _SCALE * bundle.traffic // all_traffic
            weight = _SCALE // partitions * len(bundle.parts) + of_bytes + of_traffic
            noise = (of_bytes * BYTES_NOISE_PERCENT + of_traffic * TRAFFIC_NOISE_PERCENT) // 100
            item = _WeightedBundle(bundle, next(ring.preferences(*bundle.parts[0])), weight, noise)
            for queue in item.queues:
                self._spread.setdefault(queue, Counter())
                self._of_queue.setdefault(queue, []).append(item)
            self._account(item, 1)
            yield
        self._mean = self._load.total() // groups
        self._load_max = self._mean * (3 * groups - 1) // (2 * groups)
        self._count_max = max(13 * partitions // (10 * groups), partitions // groups + 1)
        for number, (queue, counts) in enumerate(self._spread.items(), 1):
            self._limit[queue] = -(-counts.total() * (4 + groups) // (4 * groups))
            if not number % _PER_STEP:
                yield

    def _limit_moves(self) -> Iterator[None]:
        """Set the budget of partitions that may move (rule 4)."""
        self._budget = self._count.total()
        used = {group: nodes for group, nodes in self._nodes.items() if self._count[group]}
        if empty := len(self._nodes) - len(used):
            before = PartitionPlanner(self._bundles, used, self._free_bytes)
            for _ in before.steps():
                if before._moved:
                    return
                yield
            self._budget = 13 * self._budget * empty // (10 * len(self._nodes))

    def _account(self, item: _WeightedBundle, sign: int) -> None:
        group = item.group
        self._load[group] += sign * item.weight
        self._noise[group] += sign * item.noise
        self._count[group] += sign * item.size
        for queue, count in item.queues.items():
            self._spread[queue][group] += sign * count
        for items in (self._in_group[group], self._proposed.setdefault((group, item.home), {})):
            if sign > 0:
                items[item] = None
            else:
                del items[item]

    def _move(self, item: _WeightedBundle, target: GroupId) -> None:
        self._account(item, -1)
        item.group = target
        self._account(item, 1)
        self._budget -= 0 if item in self._moved else item.size
        self._moved[item] = None
        # The source frees its copy only when its log is compacted, so nothing is credited.
        for node in self._nodes[target]:
            self._free_bytes[node] = self._free_bytes.get(node, 0) - item.bundle.stored_bytes

    def _may_move(self, item: _WeightedBundle, target: GroupId) -> bool:
        if item.bundle.is_pinned or (item.size > self._budget and item not in self._moved):
            return False
        needed = max(item.bundle.stored_bytes, 1)
        if any(self._free_bytes.get(n, 0) < needed for n in self._nodes[target]):
            return False
        return all(
            self._spread[queue][target] + count <= max(self._limit[queue], self._spread[queue][item.group] - 1)
            for queue, count in item.queues.items()
        )

    # --- Spreading skewed queues (rule 1) -------------------------------------------------------

    def _skewed(self) -> Generator[None, None, tuple[list[QueueId], int]]:
        """The skewed queues, and a measure that falls when one is spread, and never rises."""
        skewed, excess = [], 0
        for number, (queue, counts) in enumerate(self._spread.items(), 1):
            if max(counts.values()) > (limit := self._limit[queue]):
                skewed.append(queue)
                excess += sum(max(count - limit, 0) ** 2 for count in counts.values())
            if not number % _PER_STEP:
                yield
        return sorted(skewed), excess

    def _spread_queue(self, queue: QueueId) -> bool:
        """Move one bundle to a group that has fewer of the queue; whether there was one."""
        counts = self._spread[queue]
        for target in sorted(self._nodes, key=lambda group: (counts[group], self._load[group])):
            possible = (
                item
                for item in self._of_queue[queue]
                if counts[item.group] - item.queues[queue] > counts[target] and self._may_move(item, target)
            )
            if found := list(islice(possible, _CANDIDATES)):
                self._move(max(found, key=lambda item: self._merit(item, target)), target)
                return True
        return False

    # --- Evening out the load (rules 2 to 4) ----------------------------------------------------

    def _choices(self, uneven: dict[GroupId, None], *, is_cautious: bool) -> Iterator[tuple[_WeightedBundle, GroupId]]:
        """Moves that even out the load, best first. Adds the groups out of bounds to `uneven`."""
        load, mean = self._load, self._mean
        noise: Counter[GroupId] = self._noise if is_cautious else Counter()
        order = sorted(self._nodes, key=load.__getitem__)
        for group in order:
            if load[group] - noise[group] > self._load_max or 2 * (load[group] + noise[group]) < mean:
                uneven[group] = None
        for target in (group for group in order if load[group] < mean):
            for source in (group for group in reversed(order) if load[group] > mean):
                # Up to twice its distance from the mean, a bundle brings a group closer to it.
                gaps = [abs(load[group] - mean) for group in (source, target) if group in uneven]
                if gaps and (item := self._best(source, target, 2 * max(gaps), is_cautious)):
                    yield item, target

    def _best(self, source: GroupId, target: GroupId, weight_max: int, is_cautious: bool) -> _WeightedBundle | None:
        gap = self._load[source] - self._load[target]
        count_max = max(self._count_max, self._count[source] - 1) - self._count[target]

        def is_useful(item: _WeightedBundle) -> bool:
            margin = item.weight // 8
            if is_cautious:
                margin = item.weight // 6 + self._noise[source] - item.noise + self._noise[target]
            fits = item.weight < weight_max and item.size <= count_max
            return fits and gap - item.weight > margin and self._may_move(item, target)

        proposed, in_source = self._proposed.get((source, target), {}), self._in_group[source]
        found = chain(*(islice(filter(is_useful, each), _CANDIDATES) for each in (proposed, in_source)))
        return max(found, key=lambda item: self._merit(item, target), default=None)

    def _merit(self, item: _WeightedBundle, target: GroupId) -> tuple[bool, bool, bool, int, bool]:
        """Rank the move of a bundle to `target`. A higher tuple is better."""
        load, mean = self._load, self._mean
        counts = self._spread[item.bundle.parts[0][0]]
        free_slots = max(self._count_max - self._count[target], item.size)
        return (
            # Neither group ends up out of bounds, which would call for further moves.
            4 * (load[target] + item.weight) <= 5 * mean and 4 * (load[item.group] - item.weight) >= 3 * mean,
            # Bundles like this one can fill the target within rule 4.
            item.weight * free_slots >= (mean - load[target]) * item.size,
            item.group != item.bundle.group,  # Redirecting a planned move costs no further copy.
            counts[item.group] - counts[target],
            item.home == target,
        )


def _shuffled(bundle: PartitionBundle) -> tuple[int, Part]:
    """An order in which neighbours belong to different queues."""
    return xxh3_64_intdigest(b"%d/%d" % bundle.parts[0]), bundle.parts[0]
