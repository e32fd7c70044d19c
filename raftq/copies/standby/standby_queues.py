"""Creates, configures and deletes the standby queues before each checkpoint, so that they match the primary's.

The mirror copies the queues in the primary's catalog (its list of queues) that match its patterns, and their
dead-letter queues.

A standby accepts changes only from the mirror with its `run` number, a fencing token. A standby that may have
the only copy of some messages gets `KEPT_RUN`, after which no mirror changes or deletes it.

Partitions are placed so that every transaction that works on the primary works after a promotion.
A restore knows which queues transactions have used (`copies/backup/placement.py`). A standby is created before its
queue's first transaction, and cannot be moved. So all partitions that share a group on the primary share one
here. A standby therefore uses no more groups than its primary, until it is promoted and rebalanced.
"""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final, cast

from raftq.base import last_release
from raftq.base.ids import KEPT_RUN
from raftq.base.queue_options import LINK_OPTIONS
from raftq.base.security.permissions import SYSTEM_QUEUES
from raftq.base.task_groups import at_most
from raftq.base.wire import operations as ops
from raftq.client.administration.older_clusters import with_known_options
from raftq.copies.backup.cluster_requests import ClusterRequests
from raftq.copies.backup.placement import RestorePlacement
from raftq.copies.backup.repository import SavedQueue
from raftq.copies.standby.continuity import CannotFollow, PrimaryHistory, Unproven
from raftq.copies.standby.notices import NAMES_MAX, StandbyReporter
from raftq.errors import (
    Busy,
    InvalidArgument,
    ProducerFenced,
    QueueExists,
    QueueNotFound,
    Throttled,
    UnsupportedVersion,
)

_FORWARDING: Final = "dead_letter_queue"

_COLOCATION: Final = "colocate_with"
_DELETES_AT_ONCE: Final = 16
WAITING: Final = ("copying", "standby")
"""The states of a standby that is not promoted."""
_PROMOTED: Final = (
    "it was promoted, and a mirror overwrites nothing; if the target is to be the standby again, "
    "save the queue's messages and delete it there"
)
_KEPT: Final = (
    "the primary has lost messages that the standby has, or was restored from a backup; promote "
    "the standby to keep them, or delete it to copy the queue again"
)
_WITHOUT_QUEUE: Final = (
    "the primary no longer has this queue, and the standby may have the only copy of its messages; "
    "promote the standby to keep them, or delete it"
)


@dataclass(frozen=True)
class QueueSelection:
    """The queues that match comma-separated `patterns`. A single one can get the name `target_queue`."""

    patterns: str
    target_queue: str | None = None
    _dead_letter_queues: set[str] = field(default_factory=set, init=False)

    def __post_init__(self) -> None:
        if self.target_queue and ops.plain_names(self.patterns) != [self.patterns]:
            raise InvalidArgument("a target queue needs the name of one queue, not a pattern")

    def target_name(self, name: str) -> str:
        return self.target_queue if self.target_queue and name == self.patterns else name

    def names_target(self, name: str) -> bool:
        """Whether a queue of the standby has a name that the patterns stand for."""
        if name in self._dead_letter_queues:
            return True
        return name == self.target_queue if self.target_queue else ops.matches(self.patterns, name)

    def add_dead_letter_queues(self, rows: list[ops.StandbyStatus]) -> None:
        """Keep following the dead-letter queues of these standbys, even if the primary no longer uses them.

        They have the last messages of a queue that was deleted, or that forwards elsewhere now.
        """
        targets = {row["name"]: dict(row["queue"]["config"]).get(_FORWARDING) for row in rows}
        pending = list(filter(self.names_target, targets))
        while pending:
            if (name := targets.pop(pending.pop(), None)) and name != self.target_queue:
                self._dead_letter_queues.add(str(name))
                pending.append(str(name))

    def of(self, catalog: ops.Catalog) -> list[ops.CatalogQueue]:
        """Return the catalog's selected queues and their dead-letter queues.

        They are sorted by id, so that a queue follows the one it is colocated with.
        """
        left_out = {*SYSTEM_QUEUES, *catalog["incomplete"]}
        rest = {each["name"]: each for each in catalog["queues"] if each["name"] not in left_out}
        chosen, pending = [], [name for name in rest if ops.matches(self.patterns, name)]
        pending += self._dead_letter_queues
        while pending:
            if queue := rest.pop(pending.pop(), None):
                chosen.append(queue)
                pending.append(queue["config"].get(_FORWARDING, ""))
        return sorted(chosen, key=lambda each: each["id"])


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


class StandbyQueues:
    """The standby queues, as one run of the mirror knows and changes them. Methods raise RaftqError."""

    def __init__(self, target: ClusterRequests, selection: QueueSelection, run: int, history: PrimaryHistory) -> None:
        self._history = history
        self._target = target
        self._selection = selection
        self._run = run
        self.rows: dict[str, ops.StandbyStatus] = {}
        """By name on the standby."""
        self._reporter = StandbyReporter(target)
        self._placement: StandbyPlacement | None = None
        self._choosing_groups = asyncio.Lock()
        self._lacks_options_as_of: ops.Catalog | None = None
        """The last catalog whose newer options the target has refused. One refusal stands for all its queues."""

    def row(self, queue: ops.CatalogQueue) -> ops.StandbyStatus | None:
        return self.rows.get(self._selection.target_name(queue["name"]))

    async def claim(self, catalog: ops.Catalog, queue: ops.CatalogQueue) -> ops.StandbyStatus:
        """Claim the queue's standby for this run, creating it if need be. Raises: CannotFollow."""
        row = self.row(queue)
        if row is not None and row["state"] in {"promoting", "promoted"}:
            raise CannotFollow(_PROMOTED)
        if row is not None and row["source"] != catalog["cluster"]:
            raise CannotFollow("its standby follows another cluster; promote or delete that")
        if row is not None and (row["run"] == KEPT_RUN or self._is_restored(catalog, row)):
            await self.keep(row)
            raise CannotFollow(_KEPT)
        if row is not None and row["source_queue"] != queue["id"]:
            if not _was_deleted(catalog, row) or row["source_queue"] > queue["id"]:
                raise CannotFollow("its standby copies another queue; promote or delete that")
            if not self._may_delete(row):
                raise Unproven("its standby copies an earlier queue of that name")
            await self._delete(row)
            row = None
        if row is None:
            row = await self._place(catalog, queue)
        elif row["queue"]["state"] == "deleting":
            raise Busy(f"standby queue {row['name']!r} is being deleted")
        elif row["run"] != self._run:
            request = ops.CLAIM_STANDBY(id=row["queue"]["id"], run=self._run)
            row = (await self._target.call(request))["standby"]
        self.rows[row["name"]] = row
        return row

    def _placement_for(self, catalog: ops.Catalog) -> StandbyPlacement:
        if self._placement is None or self._placement.catalog is not catalog:
            self._placement = StandbyPlacement(catalog, self.rows.values())
        return self._placement

    async def _place(self, catalog: ops.Catalog, queue: ops.CatalogQueue) -> ops.StandbyStatus:
        """Create a standby in the groups where it belongs. Raises: CannotFollow."""
        placement = self._placement_for(catalog)
        async with self._choosing_groups:
            if not all(placement.ties(queue)["groups"]):
                # The cluster chooses a group for this queue, and the next queues must follow that choice.
                return await self._create(placement, queue)
        return await self._create(placement, queue)

    async def _create(self, placement: StandbyPlacement, queue: ops.CatalogQueue) -> ops.StandbyStatus:
        """Create a standby, still without its dead-letter queue, which may not exist yet.

        Raises: CannotFollow.
        """
        base = self.rows.get(self._selection.target_name(queue["config"].get(_COLOCATION, "")))
        is_matching = base and len(base["queue"]["partitions"]) == len(queue["groups"])
        colocation = {_COLOCATION: base["name"]} if base and is_matching else {}

        async def create(known: dict[str, Any]) -> ops.StandbyStatus:
            request = ops.CREATE_STANDBY(
                name=self._selection.target_name(queue["name"]),
                config=cast("ops.StoredConfig", known),
                ties=placement.ties(queue),
                source=placement.catalog["cluster"],
                source_queue=queue["id"],
                run=self._run,
            )
            return (await self._create_as(queue["creator"], request))["standby"]

        try:
            row = await with_known_options(create, _config(queue, colocation, len(queue["groups"])))
        except QueueExists as error:
            raise CannotFollow(
                "the target has a queue of that name, and a mirror overwrites nothing; save its messages and delete it"
            ) from error
        except (InvalidArgument, UnsupportedVersion) as error:
            raise CannotFollow(str(error)) from error
        placement.add(row)
        return row

    async def _create_as(self, creator: str, request: ops.Call[ops.OneStandby]) -> ops.OneStandby:
        """Record the creator unless that user's quota is used up. A standby without one is better than none."""
        if creator:
            with suppress(Throttled):
                return await self._target.call_unless_full(ops.Call(request, creator=creator))
        return await self._target.call_unless_full(request)

    async def configure(self, catalog: ops.Catalog, queue: ops.CatalogQueue) -> str | None:
        """Copy a claimed queue's configuration. Return why it has no dead-letter queue, if so.

        Raises: CannotFollow.
        """
        base = self.rows[self._selection.target_name(queue["name"])]["queue"]["config"].get(_COLOCATION)
        links: dict[str, Any] = {_COLOCATION: base} if base else {}
        problem = None
        other = queue["config"].get(_FORWARDING)
        if other and self._is_foreign(queue, other):
            problem = f"{other!r} is not its standby here, and a renamed copy forwards to no live queue"
        elif other:
            try:
                await self._update(catalog, queue, links | {_FORWARDING: self._selection.target_name(other)})
            except (InvalidArgument, Throttled) as error:
                problem = str(error)
            else:
                return None
        try:
            await self._update(catalog, queue, links)
        except (InvalidArgument, Throttled) as error:
            raise CannotFollow(str(error)) from error
        return problem

    def _is_foreign(self, queue: ops.CatalogQueue, other: str) -> bool:
        """Whether it is a renamed copy, and the queue `other` is not a standby of the same primary."""
        own, row = self.rows[self._selection.target_name(queue["name"])], self.rows.get(other)
        is_standby = row and row["source"] == own["source"] and row["state"] in WAITING
        return own["name"] != queue["name"] and not is_standby

    async def _update(self, catalog: ops.Catalog, queue: ops.CatalogQueue, links: dict[str, Any]) -> None:
        """Give a standby its queue's partitions, configuration and record of transactions."""
        name = self._selection.target_name(queue["name"])
        while (present := len(self.rows[name]["queue"]["partitions"])) < len(queue["groups"]):
            placement = self._placement_for(catalog)
            ties = placement.next_growth(queue, present)
            await self._send_update(queue, links, len(ties["groups"]), ties)
            placement.add(self.rows[name], first_partition=present)
        row = self.rows[name]
        if queue["family"] and self._placement_for(catalog).lacks_record(row):
            await self._send_update(queue, links, present, self._placement_for(catalog).ties(queue))
        elif not self._has_config(row, _config(queue, links, present), catalog):
            await self._send_update(queue, links, present, None)
            if self.rows[name]["queue"]["config"] != _config(queue, links, present):
                self._lacks_options_as_of = catalog

    def _has_config(self, row: ops.StandbyStatus, config: ops.StoredConfig, catalog: ops.Catalog) -> bool:
        """Whether the standby has as much of the configuration as its cluster can store."""
        if self._lacks_options_as_of is catalog:
            return row["queue"]["config"] == last_release.without_newer_options(config)
        return row["queue"]["config"] == config

    async def _send_update(
        self, queue: ops.CatalogQueue, links: dict[str, Any], partitions: int, ties: ops.QueueTies | None
    ) -> None:
        name = self._selection.target_name(queue["name"])
        known = self.rows[name]["queue"]
        # An interrupted request may have begun to add more partitions.
        partitions = max(partitions, known["config"].get("partitions", 1))

        async def update(config: dict[str, Any]) -> ops.OneStandby:
            request = ops.UPDATE_STANDBY(id=known["id"], run=self._run, config=cast("ops.StoredConfig", config))
            return await self._target.call_unless_full(ops.Call(request, ties=ties) if ties else request)

        reply = await with_known_options(update, _config(queue, links, partitions))
        self.rows[name] = reply["standby"]

    async def report(self, catalog: ops.Catalog, leaving: ops.StandbyStatus | None = None) -> list[str]:
        """Tell the target's nodes which selected queues have no standby, and which standbys are misplaced.

        The queue of `leaving` counts as missing whenever it has no standby. Returns the names of the misplaced ones.
        """
        chosen = self._selection.of(catalog)
        followed = []
        missing: dict[str, int] = {}
        if leaving is not None:
            missing[leaving["name"]] = leaving["source_queue"]
        for queue in chosen:
            row = self.row(queue)
            if row and (row["source"], row["source_queue"]) == (catalog["cluster"], queue["id"]):
                followed.append(row["queue"]["id"])
            elif len(missing) < NAMES_MAX:
                missing[self._selection.target_name(queue["name"])] = queue["id"]
        split = []
        if any(queue["family"] for queue in chosen):
            own = set(followed)
            split = [row for row in self._placement_for(catalog).split() if row["queue"]["id"] in own]
        await self._reporter.send(
            {
                "source": catalog["cluster"],
                "followed": followed,
                "missing": missing,
                "split": [row["queue"]["id"] for row in split],
            }
        )
        return [row["name"] for row in split if row["state"] in WAITING]

    async def delete_removed(self, catalog: ops.Catalog, dropped: list[ops.CatalogQueue]) -> dict[str, str]:
        """Delete the standbys of deleted queues. Call it once the others have those queues' last dead letters.

        The queues in `dropped` were deleted during the last checkpoint, so the others do not have their
        messages yet. Their standbys stay if they have a complete copy.

        Returns why a standby stays although the primary lacks its queue, by the standby's name.
        """
        problems = {}
        numbers = {each["id"] for each in dropped}
        staying = {each["id"] for each in catalog["queues"]} - numbers

        async def settle(row: ops.StandbyStatus) -> None:
            is_empty = row["source_queue"] in numbers and not row["generation"]
            if self._is_restored(catalog, row):
                await self.keep(row)
            elif _was_deleted(catalog, row) and not self._may_delete(row):
                problems[row["name"]] = str(Unproven("the primary no longer has this queue"))
            elif is_empty or _was_deleted(catalog, row):
                with suppress(ProducerFenced):  # It was promoted meanwhile.
                    await self._delete(row)

        rows = [row for row in self._ours(catalog) if row["source_queue"] not in staying]
        await at_most(_DELETES_AT_ONCE, map(settle, rows))
        return problems | dict.fromkeys(self._left_without_queue(catalog), _WITHOUT_QUEUE)

    def _left_without_queue(self, catalog: ops.Catalog) -> list[str]:
        """The names of the standbys whose queue is gone, and that are kept or whose ids name something else now.

        No queue of the primary reports a problem for them.
        """
        names = {self._selection.target_name(each["name"]) for each in catalog["queues"]}
        chosen = {self._selection.target_name(each["name"]) for each in self._selection.of(catalog)}
        numbers = {each["id"] for each in catalog["queues"]}
        # A recovery of the whole primary changes its id. The standbys of the queues that it still has show the old one.
        former = {row["source"] for row in self.rows.values() if row["name"] in chosen and row["state"] in WAITING}
        found = []
        for row in self.rows.values():
            is_own = row["source"] == catalog["cluster"]
            is_waiting = (is_own or row["source"] in former) and row["state"] in WAITING
            is_selected = self._selection.names_target(row["name"])
            if not is_waiting or not is_selected or row["name"] in names:
                continue
            # If the primary has not gone back, such a standby is another mirror's renamed copy.
            is_id_reused = row["source_queue"] in numbers and not self._may_delete(row)
            if not is_own or row["run"] == KEPT_RUN or is_id_reused:
                found.append(row["name"])
        return found

    async def restart_first_copy(self, catalog: ops.Catalog, queue: ops.CatalogQueue) -> None:
        """Replace a standby that has no complete copy by an empty one. Raises: CannotFollow."""
        row = self.row(queue)
        if row is None or row["generation"]:
            return
        # The mirror may end between the two steps, and a promotion must not overlook the queue then.
        await self.report(catalog, leaving=row)
        await self._delete(row)
        await self.claim(catalog, queue)

    def ahead_of(self, catalog: ops.Catalog) -> list[ops.StandbyStatus]:
        """The standbys with partitions that the primary has lost, or created after this catalog."""
        counts = {  # The configuration has the new count while a queue grows.
            each["id"]: max(len(each["groups"]), each["config"].get("partitions", 1)) for each in catalog["queues"]
        }
        return [
            row
            for row in self._ours(catalog)
            if (number := row["source_queue"]) >= catalog["next_queue"]
            or (number in counts and counts[number] < len(row["queue"]["partitions"]))
        ]

    async def keep(self, row: ops.StandbyStatus) -> None:
        """Protect a standby from any change or deletion by a mirror, whatever becomes of the primary's queue."""
        if row["run"] != KEPT_RUN and row["state"] in WAITING:
            with suppress(QueueNotFound, ProducerFenced):  # It was deleted or promoted meanwhile.
                await self._target.call(ops.CLAIM_STANDBY(id=row["queue"]["id"], run=KEPT_RUN))
            row["run"] = KEPT_RUN

    def _ours(self, catalog: ops.Catalog) -> list[ops.StandbyStatus]:
        """Return the standbys that this mirror may change."""
        return [
            row
            for row in self.rows.values()
            if row["source"] == catalog["cluster"] and row["state"] in WAITING
            if row["run"] == self._run or self._selection.names_target(row["name"])
            if row["run"] != KEPT_RUN
        ]

    def _is_restored(self, catalog: ops.Catalog, row: ops.StandbyStatus) -> bool:
        """Whether the primary's queue was replaced by a restored or imported one, which may lack newer data."""
        names = map(self._selection.target_name, catalog["incomplete"] + catalog["imported"])
        return row["name"] in names and _was_deleted(catalog, row)

    def _may_delete(self, row: ops.StandbyStatus) -> bool:
        """Whether a deleted id is proven to be that of the standby's queue, or the standby has no copy to lose."""
        return not row["generation"] or self._history.continues(row)

    async def _delete(self, row: ops.StandbyStatus) -> None:
        with suppress(QueueNotFound):
            await self._target.call(ops.CLAIM_STANDBY(id=row["queue"]["id"], run=self._run))
            await self._target.call(ops.DELETE_STANDBY(id=row["queue"]["id"], run=self._run))
        del self.rows[row["name"]]


def _was_deleted(catalog: ops.Catalog, row: ops.StandbyStatus) -> bool:
    """Whether the primary has deleted a queue with the id of the standby's queue.

    After a cold restore, that can have been another queue. Until then, the id of a lost queue is unused again.
    """
    number = row["source_queue"]
    is_known = row["source"] == catalog["cluster"] and number < catalog["next_queue"]
    is_gone = all(each["id"] != number for each in catalog["queues"])
    return is_known and is_gone and number not in catalog["deleting"]


def _config(queue: ops.CatalogQueue, links: dict[str, Any], partitions: int) -> ops.StoredConfig:
    """The configuration of a standby that has at most `partitions` yet, because it grows step by step."""
    own = _without_links(queue["config"])
    if partitions < own.get("partitions", 1):
        own["partitions"] = partitions
    return cast("ops.StoredConfig", {**own, **links})


def _without_links(config: Mapping[str, Any]) -> ops.StoredConfig:
    """Leave out the options that name another queue."""
    return cast("ops.StoredConfig", {k: v for k, v in config.items() if k not in LINK_OPTIONS})
