"""Places standby partitions so that every transaction that works on the primary works after a promotion.

A restore knows which queues transactions have used (`copies/backup/placement.py`). A standby is created before its
queue's first transaction, and cannot be moved. So all partitions that share a group on the primary share one
here. A standby therefore uses no more groups than its primary, until it is promoted and rebalanced.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable

from raftq.base.wire import operations as ops
from raftq.copies.backup.manifest import SavedQueue
from raftq.copies.backup.placement import RestorePlacement


class StandbyPlacement:
    """Derives where new standby partitions go, from one catalog of the primary and the standbys that exist."""

    def __init__(self, catalog: ops.Catalog, rows: Iterable[ops.StandbyStatus]) -> None:
        self.catalog = catalog
        self._rows: dict[int, ops.StandbyStatus] = {}
        """By the standbys' ids."""
        self._split: dict[int, ops.StandbyStatus] = {}
        self._queues = {each["id"]: each for each in catalog["queues"]}
        self._related = RestorePlacement([_saved(each) for each in catalog["queues"]])
        self._copies: defaultdict[int, Counter[int]] = defaultdict(Counter)
        """For each group of the primary, how many of its partitions each group here has."""
        for row in sorted(rows, key=lambda each: each["source_queue"]):
            if row["source"] == catalog["cluster"] and row["source_queue"] in self._queues:
                self.add(row)

    def add(self, row: ops.StandbyStatus, first_partition: int = 0) -> None:
        """Note where a standby's partitions are, from `first_partition` on."""
        queue = self._queues[row["source_queue"]]
        pairs = list(zip(queue["groups"], row["queue"]["partitions"], strict=False))
        for source_group, partition in pairs[first_partition:]:
            self._copies[source_group][partition["group"]] += 1
        self._rows[row["queue"]["id"]] = row
        if not self._related.add(_saved(queue), row["queue"]):
            self._split[row["queue"]["id"]] = row

    def split(self) -> list[ops.StandbyStatus]:
        """The standbys that are in other groups than the queues that share their transactions."""
        return list(self._split.values())

    def lacks_record(self, row: ops.StandbyStatus) -> bool:
        """Whether the standby's cluster has yet to record the queue's transactions, so that no move breaks them."""
        ties = self._related.ties(_saved(self._queues[row["source_queue"]]))
        if ties is None or not ties["reach"]:
            return False
        other = self._rows.get(ties["used_with"], row)
        return row["reach"] < ties["reach"] or row["family"] != other["family"]

    def next_growth(self, queue: ops.CatalogQueue, present: int) -> ops.QueueTies:
        """The constraints up to the last partition that one request can add to the `present` ones.

        A request adds partitions to one group. If that has yet to be chosen, it adds only one.
        """
        ties = self.ties(queue)
        groups = ties["groups"]
        stop = present + 1
        while stop < len(groups) and groups[stop] and groups[stop] == groups[present]:
            stop += 1
        return ties | {"sets": ties["sets"][:stop], "groups": groups[:stop]}

    def ties(self, queue: ops.CatalogQueue) -> ops.QueueTies:
        """The constraints on a queue's standby. A group of 0 is one that the standby's cluster has yet to choose."""
        unrelated: ops.QueueTies = {"sets": [], "groups": [0] * len(queue["groups"]), "used_with": 0, "reach": 0}
        ties = self._related.ties(_saved(queue)) or unrelated
        numbers: dict[tuple[int, int], int] = {}
        sets = []
        groups = []
        for source_group, required in zip(queue["groups"], ties["groups"], strict=True):
            group = required or self._usual_group(source_group)
            sets.append(numbers.setdefault((source_group, group), len(numbers)))
            groups.append(group)
        return ties | {"sets": sets, "groups": groups}

    def _usual_group(self, source_group: int) -> int:
        """The group that has most partitions of a primary's group. After moves there, several can have some."""
        counts = self._copies[source_group]
        return max(counts, key=counts.__getitem__, default=0)


def _saved(queue: ops.CatalogQueue) -> SavedQueue:
    return SavedQueue(
        id=queue["id"],
        name=queue["name"],
        config=queue["config"],
        partitions=[],
        groups=list(queue["groups"]),
        family=queue["family"],
        reach=queue["reach"],
    )
