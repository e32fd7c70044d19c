"""One run of `raftq mirror --standby`: it claims the standby queues, and commits one checkpoint after another.

Each step aligns the standby queues with the primary's, copies the new batches, takes a consistent cut of the
primary (`copies/backup/cut.py`), saves the changed partition states, and commits them atomically under the next
`generation` number. The run's own number is a fencing token that shuts out earlier runs and other mirrors.

If the standby is short of space, an earlier cut finds out which batches the checkpoint needs (`space.py`).
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

from raftq.base import levels
from raftq.base.ids import KEPT_RUN, GroupId
from raftq.base.limits import MIB, SECOND
from raftq.base.schedules import queue_of
from raftq.base.task_groups import at_most, together
from raftq.base.wire import operations as ops
from raftq.copies.backup.cluster import ClusterRequests, renewing
from raftq.copies.backup.cut import ConsistentCut, FreezeTimeout, Key, partitions_by_group
from raftq.copies.backup.schedules import copy_schedules
from raftq.copies.standby.continuity import CannotFollow, Diverged, PrimaryHistory
from raftq.copies.standby.notices import REVISIONS_AT_ONCE, WatchedQueue
from raftq.copies.standby.partition import FollowedPartition
from raftq.copies.standby.progress import QueueProgress, StandbyProgress
from raftq.copies.standby.queues import WAITING, StandbyQueues
from raftq.copies.standby.selection import QueueSelection
from raftq.copies.standby.space import ShortOfSpace, StandbySpace
from raftq.errors import Busy, InvalidArgument, ProducerFenced, QueueNotFound, StorageFull

PAUSE_US: Final = SECOND // 4
STATE_BYTES_PER_SECOND: Final = 2 * MIB
"""Sets the pause after a cut from the size of the saved states, so larger states make cuts rarer."""
QUEUES_MAX: Final = 10_000
"""One command commits all of a mirror's queues, and the standby's nodes apply it in one step."""
_IDLE_COMMIT_US: Final = 3 * SECOND // 4
_RETRY_US: Final = 5 * SECOND
_PARTITIONS_AT_ONCE: Final = 16
_PASSES_MAX: Final = 4


@dataclass
class _FollowedQueue:
    """One queue of the primary, and its standby."""

    source: ops.CatalogQueue
    """Its row in the primary's catalog, the list of its queues."""
    row: ops.StandbyStatus
    partitions: list[FollowedPartition] = field(default_factory=list)
    ends: list[int] = field(default_factory=list)
    """Each partition's next offset, at the last cut that all its partitions have saved."""


@dataclass
class MirrorContext:
    """The state of a mirror that outlasts its runs."""

    source: ClusterRequests
    target: ClusterRequests
    selection: QueueSelection
    progress: StandbyProgress
    space: StandbySpace
    run: int = 0
    diverged: dict[int, str] = field(default_factory=dict)
    """Why each diverged standby cannot be followed, by its id.

    The evidence disappears as the primary goes on.
    """
    is_taken_over: bool = False
    hold: FreezeTimeout = field(default_factory=FreezeTimeout)
    """How long a cut may freeze the primary's groups."""


class MirrorRun:
    """Updates the standby, one `step` at a time.

    A step that raises RaftqError can be repeated unless `has_ended`.
    """

    def __init__(self, shared: MirrorContext) -> None:
        self._shared = shared
        self._source, self._target, self._progress = shared.source, shared.target, shared.progress
        self._now = shared.source.outside.clock.monotonic
        self._history = PrimaryHistory(shared.source)
        self._space = shared.space
        self._queues: StandbyQueues | None = None
        self._followed: dict[int, _FollowedQueue] = {}
        self._retry_at: dict[int, int] = {}
        """By the primary's ids, the queues that have a problem."""
        self._revisions: dict[Key, tuple[int, int]] = {}
        """By the primary's queue id and partition, its change counter and its next offset."""
        self._generation = self._committed_at = 0
        self._mark: ops.HistoryMark | None = None
        """The mark that the primary has set after the last cut."""
        self._target_level = 0
        self._copied_schedules: dict[str, list[Any]] = {}
        self._missing_since: dict[int, int] = {}
        """By the primary's ids, the queues that the last cuts have missed."""
        self._dropped: list[ops.CatalogQueue] = []
        """The queues that were deleted during this step's cut, or not yet created."""
        self._is_saved = False
        """Whether the partitions have saved nothing since the last commit."""
        self.has_ended = False

    async def step(self, *, always_cuts: bool) -> int:
        """Bring the standby up to date. Returns the microseconds to wait before the next step."""
        began, self._dropped = self._now(), []
        catalog, _ = await self._source.catalog()
        queues = await self._list(catalog)
        if queues.ahead_of(catalog):
            catalog, _ = await self._source.catalog()  # It is now newer than the standby's list.
            for row in queues.ahead_of(catalog):  # The primary has lost partitions of these.
                await queues.keep(row)
        await self._align(queues, catalog)
        if self._followed and (always_cuts or not self._is_unchanged()):
            catalog, pause = await self._checkpoint(queues, catalog)
        else:
            if self._followed and self._committed_at + _IDLE_COMMIT_US <= began:
                await self._commit(began)
            elif not self._followed:
                self._space.note_caught_up()
            pause = self._now() - began
        await self._copy_schedules(catalog)
        await self._keep_diverged()
        for queue in self._dropped:
            self._progress.queues.pop(queue["name"], None)
        self._progress.orphans = await queues.delete_removed(catalog, self._dropped)
        return max(PAUSE_US, pause)

    async def _copy_schedules(self, catalog: ops.Catalog) -> None:
        """Copy the records that have changed. The catalog is not newer than the checkpoint, which has their ticks."""
        names = {each.source["name"]: each.row["name"] for each in self._followed.values()}
        rows = {row[0]: row for row in catalog.get("schedules", []) if queue_of(row[0]) in names}
        changed = [row for key, row in rows.items() if self._copied_schedules.get(key) != row]
        await copy_schedules(self._target.client, changed, names)
        self._copied_schedules = rows

    def watched(self) -> list[WatchedQueue]:
        return [
            WatchedQueue(each.source, each.row["queue"]["id"], sum(one.copied for one in each.partitions))
            for each in self._followed.values()
        ]

    # --- Queues -------------------------------------------------------------------------------

    async def _list(self, catalog: ops.Catalog) -> StandbyQueues:
        """Read the standby's queues. The first call chooses the number of the run."""
        shared, rows, after = self._shared, list[ops.StandbyStatus](), -1
        while True:
            page = await self._target.call(ops.STANDBY_QUEUES(after=after, fresh=True))
            rows += page["queues"]
            if page["next"] is None:
                break
            after = page["next"]
        if page["cluster"] == catalog["cluster"]:
            raise InvalidArgument("the standby and the primary are the same cluster")
        self._history.target_clock = page["now"] - self._now()
        self._target_level = page["level"]
        # `KEPT_RUN` marks a standby that has messages which its primary has lost. `WAITING` means not promoted.
        changeable = [row for row in rows if row["run"] != KEPT_RUN]
        ours = [r for r in changeable if r["source"] == catalog["cluster"] and r["state"] in WAITING]
        shared.selection.add_dead_letter_queues(ours)
        names = {shared.selection.target_name(q["name"]) for q in shared.selection.of(catalog)}
        for row in ours if shared.run else ():
            if row["name"] in names and row["run"] > shared.run:
                shared.is_taken_over = True
                raise ProducerFenced(
                    f"another mirror has taken over queue {row['name']!r}; run one mirror for "
                    "all the queues that belong together, with their patterns separated by commas"
                )
        if self._queues is None:
            highest = max([page["now"], shared.run, *(row["run"] for row in changeable)])
            shared.run = highest + 1 + self._target.outside.entropy.bits(16)
            self._queues = StandbyQueues(self._target, shared.selection, shared.run, self._history)
        self._queues.rows = {row["name"]: row for row in rows}
        claimed = {each.row["queue"]["id"] for each in self._followed.values()}
        if any(row["queue"]["id"] in claimed and not row["run"] for row in rows):
            self.has_ended = True
            raise Busy("a group of the standby was recovered or abandoned")
        return self._queues

    async def _align(self, queues: StandbyQueues, catalog: ops.Catalog) -> None:
        """Claim and configure a standby for each selected queue, and note why any cannot be mirrored."""
        chosen, known = self._shared.selection.of(catalog), self._progress.queues
        self._progress.queues = {q["name"]: known.get(q["name"], QueueProgress()) for q in chosen}
        patterns = self._shared.selection.patterns
        self._progress.incomplete = [n for n in catalog["incomplete"] if ops.matches(patterns, n)]
        numbers = {each["id"] for each in chosen}
        self._followed = {key: each for key, each in self._followed.items() if key in numbers}
        self._retry_at = {key: at for key, at in self._retry_at.items() if key in numbers}
        for queue in chosen[QUEUES_MAX:]:
            problem = f"a mirror follows at most {QUEUES_MAX:,} queues; run several with narrower patterns"
            self._leave_out(queue, problem)
        del chosen[QUEUES_MAX:]
        clocks = await self._read_revisions(catalog | {"queues": chosen})
        due = [each for each in chosen if self._retry_at.get(each["id"], 0) <= self._now()]
        # A queue that is placed with others needs their standbys, so it waits for them.
        # Transactions tie the queues of a `family` to each other.
        for is_tied, most in (False, _PARTITIONS_AT_ONCE), (True, 1):
            some = [q for q in due if bool(q["family"] or q["config"].get("colocate_with")) == is_tied]
            await at_most(most, (self._guarded(q, self._claim(queues, catalog, q)) for q in some))
        self._followed = dict(sorted(self._followed.items()))
        for each in list(self._followed.values()):
            await self._guarded(each.source, self._configure(queues, catalog, each, clocks))
        self._progress.split = await queues.report(catalog)
        await self._each(lambda _, partition: partition.begin())
        for queue in chosen:
            self._measure(catalog, queue, queues.row(queue))

    async def _claim(self, queues: StandbyQueues, catalog: ops.Catalog, queue: ops.CatalogQueue) -> None:
        known = queues.row(queue)
        if problem := known and self._shared.diverged.get(known["queue"]["id"]):
            raise CannotFollow(problem)
        row, followed = await queues.claim(catalog, queue), self._followed.get(queue["id"])
        if followed is None or followed.row["queue"]["id"] != row["queue"]["id"]:
            followed, self._is_saved = _FollowedQueue(queue, row), False
        followed.source, followed.row = queue, row
        self._followed[queue["id"]] = followed
        self._retry_at.pop(queue["id"], None)
        progress = self._progress.queues[queue["name"]]
        progress.problem = None
        has_creator = "creator" in row["queue"]
        progress.missing_creator = None if has_creator else queue["creator"] or None

    async def _configure(
        self, queues: StandbyQueues, catalog: ops.Catalog, each: _FollowedQueue, clocks: dict[GroupId, int]
    ) -> None:
        warning = await queues.configure(catalog, each.source)
        self._progress.queues[each.source["name"]].warning = warning
        each.row = queues.rows[each.row["name"]]
        for number, group in enumerate(each.source["groups"]):
            if number == len(each.partitions):
                each.partitions.append(
                    FollowedPartition(
                        self._source, self._target, each.row, number, self._progress, self._history, self._space
                    )
                )
            each.partitions[number].located(each.row, group, clocks[group], target_level=self._target_level)

    async def _guarded(self, queue: ops.CatalogQueue, work: Awaitable[object]) -> None:
        """Leave the queue out for a while if it cannot be followed, and for good if it was deleted."""
        try:
            await work
        except QueueNotFound:
            if not await self._source.has_deleted(queue):
                raise
            self._drop(queue)
        except CannotFollow as error:
            followed = self._followed.get(queue["id"])
            self._leave_out(queue, str(error))
            if followed and isinstance(error, Diverged):
                self._shared.diverged[followed.row["queue"]["id"]] = str(error)
                await self._keep_diverged()

    def _leave_out(self, queue: ops.CatalogQueue, problem: str) -> None:
        self._followed.pop(queue["id"], None)
        self._retry_at[queue["id"]] = self._now() + _RETRY_US
        self._progress.queues.setdefault(queue["name"], QueueProgress()).problem = problem

    def _drop(self, queue: ops.CatalogQueue) -> None:
        """Leave a queue out of this generation."""
        if self._followed.pop(queue["id"], None):
            self._dropped.append(queue)

    async def _keep_diverged(self) -> None:
        """Mark the diverged queues on the standby's cluster, so that later mirrors leave them alone too."""
        assert self._queues is not None, "the standby's queues have been listed"
        for row in list(self._queues.rows.values()):
            if row["queue"]["id"] in self._shared.diverged:
                await self._queues.keep(row)

    def _measure(self, catalog: ops.Catalog, queue: ops.CatalogQueue, row: ops.StandbyStatus | None) -> None:
        progress = self._progress.queues[queue["name"]]
        is_copy = row and (row["source"], row["source_queue"]) == (catalog["cluster"], queue["id"])
        copied = dict(enumerate(row["ends"])) if row and is_copy else {}
        ends = (self._revisions[queue["id"], at][1] for at in range(len(queue["groups"])))
        progress.messages = sum(max(end - copied.get(at, 0), 0) for at, end in enumerate(ends))
        is_standby = is_copy and row and row["state"] == "standby"
        progress.cut_at = row["cut_at"] - self._history.target_clock if row and is_standby else None
        if is_copy and row and row["state"] == "promoted":
            count = "1 message" if progress.messages == 1 else f"{progress.messages:,} messages"
            progress.problem = f"it was promoted; the primary has received {count} that the standby has not"

    async def _read_revisions(self, catalog: ops.Catalog) -> dict[GroupId, int]:
        """Fetch each partition's change counter and end. Return each group's log time minus monotonic time."""
        clocks: dict[GroupId, int] = {}
        self._revisions = {}

        async def read(group: GroupId, keys: list[Key]) -> None:
            for first in range(0, len(keys), REVISIONS_AT_ONCE):
                some = keys[first : first + REVISIONS_AT_ONCE]
                request = ops.PARTITION_REVISIONS(
                    group=group, partitions=list(map(list, some)), level=self._target_level
                )
                reply = await self._source.call(request)
                clocks[group] = reply["log_time"] - self._now()
                self._revisions.update(zip(some, reply["partitions"], strict=True))

        await together(read(*each) for each in partitions_by_group(catalog).items())
        return clocks

    # --- Generations --------------------------------------------------------------------------

    def _partitions(self) -> list[tuple[_FollowedQueue, FollowedPartition]]:
        return [(each, one) for each in self._followed.values() for one in each.partitions]

    async def _each(self, work: Callable[[_FollowedQueue, FollowedPartition], Awaitable[object]]) -> None:
        steps = (
            self._guarded(each.source, work(each, partition))
            for each, partition in self._partitions()
            if each.source["id"] in self._followed
        )
        await at_most(_PARTITIONS_AT_ONCE, steps)

    def _has_marks(self) -> bool:
        return self._source.epochs is not None and levels.HISTORY_MARKS.at(self._target_level)

    def _is_unchanged(self) -> bool:
        if self._has_marks() and not (self._mark and self._history.includes(self._mark)):
            return False  # An idle standby needs a new mark too, as after the recovery of another group.
        return self._is_saved and all(
            one.revision and one.revision == self._revisions[one.key][0] for _, one in self._partitions()
        )

    async def _checkpoint(self, queues: StandbyQueues, catalog: ops.Catalog) -> tuple[ops.Catalog, int]:
        """Copy, save and commit a generation. Returns its catalog, and the microseconds to wait."""
        while True:
            with suppress(ShortOfSpace):
                if self._space.is_short:
                    return await self._checkpoint_if_room(queues, catalog)
                await self._copy_ahead()
                return await self._cut(queues, catalog)

    def _pause_after_cut(self, began: int, state_bytes: int) -> int:
        # The primary's retention is paused during a cut, so it gets at least half of the time.
        return max(state_bytes * SECOND // STATE_BYTES_PER_SECOND, self._now() - began)

    async def _copy_ahead(self) -> None:
        """Copy most batches before the cut, while the primary's retention runs."""

        async def copy(_: _FollowedQueue, one: FollowedPartition) -> None:
            with suppress(QueueNotFound):  # The cut decides which queues exist.
                await one.copy_batches(1 << 62 if passes else self._revisions[one.key][1])

        for passes in range(_PASSES_MAX):  # noqa: B007 - `copy` reads it.
            began, before = self._now(), self._progress.copied_bytes
            await self._each(copy)
            # On slow hardware every pass is long, and another one helps only if there is much to copy.
            if self._now() - began < SECOND or self._progress.copied_bytes - before < MIB:
                return

    async def _cut(self, queues: StandbyQueues, before: ops.Catalog) -> tuple[ops.Catalog, int]:
        """Save and commit a generation. Returns its catalog, and the microseconds to wait."""
        catalog, size = before, 0

        def narrow(whole: ops.Catalog) -> ops.Catalog:
            nonlocal catalog
            catalog = whole
            chosen = [q for q in self._shared.selection.of(whole) if q["id"] not in self._retry_at]
            narrowed = whole.copy()
            narrowed["queues"] = chosen
            return narrowed

        async def save(each: _FollowedQueue, one: FollowedPartition) -> None:
            nonlocal size
            if cut.is_captured(one.key):  # It has changed since the last save.
                saved = await one.save(cut, self._generation, each.row["generation"])
                size += saved
            assert one.revision == cut.partitions[one.key].revision, "it has the state at the cut"

        known = {one.key: one.revision for _, one in self._partitions() if one.revision}
        cut, began = ConsistentCut(self._source, known, level=self._target_level), self._now()
        try:
            with renewing(cut.renew):
                taken, _ = await cut.take(before, self._shared.hold, narrow)
                await self._follow_cut(queues, catalog, cut, taken["queues"])
                self._next_generation()
                self._is_saved = False
                await self._each(save)
                self._mark = await self._mark_history(cut)
        finally:
            await cut.end()
        for each in self._followed.values():
            each.ends = [cut.partitions[one.key].end for one in each.partitions]
        await self._commit(began)
        return catalog, self._pause_after_cut(began, size)

    async def _mark_history(self, cut: ConsistentCut) -> ops.HistoryMark | None:
        """Have the primary set a mark after the cut. Raises: SessionExpired."""
        if not self._has_marks():
            return None
        reply = await self._source.call(ops.MARK_HISTORY())
        # Only the cut's leaders can renew it. Otherwise the primary may have gone back before it set the mark.
        await cut.renew()
        return reply["mark"]

    async def _follow_cut(
        self, queues: StandbyQueues, catalog: ops.Catalog, cut: ConsistentCut, taken: list[ops.CatalogQueue]
    ) -> None:
        """Follow exactly the queues that the cut has. Raises: Busy if another cut is needed."""
        numbers, since = {each["id"] for each in taken}, self._missing_since
        self._missing_since = {key: at for key, at in since.items() if key not in numbers}
        missed = [self._missing_since.setdefault(each["id"], self._now()) for each in cut.missing]
        wait_us = self._source.client.timeout * SECOND
        if missed and (not taken or self._now() - max(missed) < wait_us):
            raise Busy(f"queue {cut.missing[0]['name']!r} is moving or growing")
        for queue in cut.missing:
            self._leave_out(queue, "a partition is not in service; see `raftq queue moves`")
        if taken != [each.source for each in self._followed.values()]:
            await self._align(queues, catalog)
        for each in [each for key, each in self._followed.items() if key not in numbers]:
            if each.source["id"] not in catalog["creating"]:
                raise Busy("a queue can be followed again, and is not in the cut")
            self._drop(each.source)

    def _next_generation(self) -> None:
        known = (max(q.row["generation"], one.known_generation) for q, one in self._partitions())
        self._generation = max([self._generation, *known]) + 1

    async def _commit(self, cut_at: int) -> None:
        """Commit the saved states as the next generation.

        If the outcome is unknown the run ends, because only a new run can find out which states must be kept.
        """
        self._next_generation()
        self.has_ended = True
        request = ops.COMMIT_STANDBYS(
            run=self._shared.run,
            generation=self._generation,
            cut_at=max(cut_at + self._history.target_clock, 0),
            ends={str(each.row["queue"]["id"]): each.ends for each in self._followed.values()},
        )
        if self._mark:
            request["epoch"], request["mark"] = self._mark
        await self._target.call(request)
        self.has_ended, self._is_saved, self._committed_at = False, True, cut_at
        self._progress.generations += 1
        self._space.note_caught_up()
        self._forget_needs()
        for each in self._followed.values():
            progress = self._progress.queues[each.source["name"]]
            progress.cut_at, progress.messages = cut_at, 0

    # --- A standby that is short of space -----------------------------------------------------

    async def _checkpoint_if_room(self, queues: StandbyQueues, catalog: ops.Catalog) -> tuple[ops.Catalog, int]:
        """Like `_checkpoint`, with only the needed batches. Raises: StorageFull if those do not fit."""
        pause = await self._read_needs(catalog)
        self._space.begin_attempt(sum(one.lacking_bytes() for _, one in self._partitions()))
        try:
            await self._copy_needed()
            return await self._cut(queues, catalog)
        except StorageFull:
            if self._space.is_refused:  # Otherwise it is the primary that is full.
                await self._weigh_space(queues, catalog)
                await asyncio.sleep(pause / SECOND)
            raise

    def _forget_needs(self) -> None:
        for _, one in self._partitions():
            one.needs = None

    async def _read_needs(self, catalog: ops.Catalog) -> int:
        """Take a cut only to read its states, so that the primary's retention runs during the copying.

        Returns the microseconds to wait before another one.
        """
        size = 0

        def narrow(whole: ops.Catalog) -> ops.Catalog:
            narrowed = whole.copy()
            narrowed["queues"] = [each for each in whole["queues"] if each["id"] in self._followed]
            return narrowed

        async def read(_: _FollowedQueue, one: FollowedPartition) -> None:
            nonlocal size
            if one.key in cut.partitions and cut.is_captured(one.key):
                state = await one.read_captured(cut)
                size += len(state)

        self._forget_needs()
        known = {one.key: one.revision for _, one in self._partitions() if one.revision}
        if self._progress.is_full:
            known.clear()  # A partition whose last save is not committed still stores what that has finished.
        cut = ConsistentCut(self._source, known, level=self._target_level)
        began = self._now()
        try:
            with renewing(cut.renew):
                await cut.take(catalog, self._shared.hold, narrow)
                await self._each(read)
        finally:
            await cut.end()
        return self._pause_after_cut(began, size)

    async def _copy_needed(self) -> None:
        """Copy what the states need. Every partition tries, because its batches show how much it lacks."""
        refusals: list[StorageFull] = []

        async def copy(_: _FollowedQueue, one: FollowedPartition) -> None:
            try:
                if one.needs is not None:
                    await one.copy_batches(one.needs.end)
            except QueueNotFound:
                pass  # The cut decides which queues exist.
            except StorageFull as error:
                refusals.append(error)

        await self._each(copy)
        if refusals:
            raise refusals[0]

    async def _weigh_space(self, queues: StandbyQueues, catalog: ops.Catalog) -> None:
        """After a refusal, measure what the next checkpoint would free, and restart first copies if that suffices."""
        finished_bytes: dict[int, int] = {}

        async def measure(each: _FollowedQueue, one: FollowedPartition) -> None:
            size = await one.finished_bytes()
            finished_bytes[each.source["id"]] = finished_bytes.get(each.source["id"], 0) + size

        await self._each(measure)
        self._space.note_finished(sum(finished_bytes.values()))
        outdated = [q for key, q in self._followed.items() if not q.row["generation"] and finished_bytes.get(key)]
        lacking_bytes = sum(one.lacking_bytes() for _, one in self._partitions())
        if self._space.would_fit(lacking_bytes, sum(finished_bytes[each.source["id"]] for each in outdated)):
            for each in outdated:
                del self._followed[each.source["id"]]
                with suppress(CannotFollow):  # The next step reports it.
                    await queues.restart_first_copy(catalog, each.source)
