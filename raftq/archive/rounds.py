"""Copies all groups in rounds, and commits."""

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from raftq.archive.format import Added, Began, Listing
from raftq.archive.journal import REFUSALS, Journal, Pace
from raftq.archive.metadata import MetadataFollower, metadata_machine
from raftq.archive.pruning import next_prune
from raftq.archive.repository import ArchiveRepository
from raftq.archive.retries import REFUSED, UNSUPPORTED, refusals_are_final
from raftq.archive.stats import ArchiveStats
from raftq.archive.writer import GroupWriter, Sizes, describe_break
from raftq.backup.credentials import Protector
from raftq.env import Clock
from raftq.errors import (
    MomentOutOfRange,
    RaftqError,
)
from raftq.ids import METADATA_GROUP, GroupId, Micros
from raftq.limits import SECOND
from raftq.metadata.records import Group
from raftq.past.cluster import Cluster
from raftq.past.lease import LogLease
from raftq.past.record import ReplayableRange
from raftq.queue.machine import QueueMachine
from raftq.tasks import at_most

_GROUPS_AT_ONCE: Final = 8
_ATTEMPTS: Final = 3
_SIZES: Final = Sizes()
_PACE: Final = Pace()


@dataclass(frozen=True)
class Options:
    """The choices of `raftq archive`. `keep_for` is in seconds."""

    follow: bool = False
    keep_for: float | None = None
    passphrase: str | None = field(default=None, repr=False)
    with_users: bool = True
    accept_relocation: bool = False
    sizes: Sizes = _SIZES
    pace: Pace = _PACE


class Rounds:
    """Each round copies all groups to their present end, prunes, and commits."""

    def __init__(
        self,
        cluster: Cluster,
        repository: ArchiveRepository,
        journal: Journal,
        options: Options,
        *,
        lease: LogLease,
        clock: Clock,
        stats: ArchiveStats,
        warn: Callable[[str], None],
    ) -> None:
        self._cluster = cluster
        self._repository = repository
        self._journal = journal
        self._options = options
        self._lease = lease
        self._clock = clock
        self._stats = stats
        self._warn = warn
        contents = journal.contents
        log = cluster.record(METADATA_GROUP)
        self._metadata = MetadataFollower(log, contents.origin, contents.queues)
        self._writers: dict[GroupId, GroupWriter] = {}
        self._unleased: set[object] = set()
        self._next_delete_at = self._next_prune_at = 0

    async def run(self, *, is_final: bool) -> dict[GroupId, RaftqError]:
        """Returns the errors of single groups, which do not stop the others."""
        began, metadata = self._clock.monotonic(), self._metadata
        # Group 0 is copied no further than this, so no credential is stored before the choice.
        listed = await metadata.refresh()
        options = self._options
        protector = Protector(self._repository.store, options.passphrase, options.with_users)
        with refusals_are_final():
            protector.choose(has_users=metadata.has_users)
        groups = metadata.groups
        followed = self._follow(groups, listed)
        self._catalog(groups)
        errors: dict[GroupId, RaftqError] = {}

        async def copy(group: GroupId) -> None:
            try:
                await self._copy(group, listed)
            except RaftqError as error:
                if isinstance(error, (*REFUSED, *UNSUPPORTED)):
                    raise
                errors[group] = error

        await at_most(_GROUPS_AT_ONCE, map(copy, followed))
        await metadata.refresh()  # For the queues that were created meanwhile.
        if options.keep_for is not None:
            await self._prune(listed, is_final=is_final)
        self._catalog(groups)
        await self._commit(is_final=is_final)
        if not errors:
            self._stats.complete_at = began
        if options.keep_for is not None:
            await self._delete_pruned(is_final=is_final)
        for address, problem in self._lease.problems.items():
            if address not in self._unleased:
                self._warn(f"{address} may compact entries before they are archived: {problem}")
        self._unleased = set(self._lease.problems)
        return errors

    def _follow(self, groups: dict[int, Group], listed: ReplayableRange) -> list[GroupId]:
        """Returns the groups to copy."""
        contents = self._journal.contents
        followed = [each.group for each in groups.values() if each.state == "active"]
        if not self._options.with_users:
            followed.remove(METADATA_GROUP)
            self._lease.after[METADATA_GROUP] = listed.last
        # A group that is new in this listing did not exist at the time of the last one.
        pending, last_listed_at = contents.pending, contents.listing.listed_at
        unarchived = (group for group in followed if group not in contents.logs)
        absent_at = {group: pending.get(group, last_listed_at) for group in unarchived}
        if METADATA_GROUP in absent_at:  # It has always existed, also if earlier runs left it out.
            absent_at[METADATA_GROUP] = Micros(0)
        for group in sorted({*contents.listing.followed} - {*followed, METADATA_GROUP}):
            self._warn(f"group {group} is no longer in the cluster, as after a restore")
        contents.listing = Listing(listed.until, tuple(followed), absent_at)
        return followed

    def _catalog(self, groups: dict[int, Group]) -> None:
        """`groups` are those of the listing. An audit would miss any that were created after it."""
        step = self._metadata.take_changes(groups)
        if step.queues or step.forgotten or groups != self._journal.contents.groups:
            self._journal.add(step)

    async def _copy(self, group: GroupId, listed: ReplayableRange) -> None:
        writer = self._writer(group)
        for attempts_left in reversed(range(_ATTEMPTS)):
            is_metadata = group == METADATA_GROUP
            extent = listed if is_metadata else await self._cluster.record(group).extent()
            try:
                await writer.copy(extent, self._journal.contents.pending.get(group, Micros(0)))
                break
            except MomentOutOfRange:
                if not attempts_left:
                    raise
        if self._options.keep_for is not None:
            await writer.close_if_older(self._oldest_kept(listed))

    def _writer(self, group: GroupId) -> GroupWriter:
        if group not in self._writers:
            sizes, keep_for = self._options.sizes, self._options.keep_for or math.inf
            interval_micros = int(min(sizes.interval_micros, keep_for * SECOND))
            origin = self._journal.contents.origin
            self._writers[group] = GroupWriter(
                self._repository,
                self._journal,
                group,
                self._cluster.record(group),
                QueueMachine if group else partial(metadata_machine, origin),
                sizes=sizes._replace(interval_micros=interval_micros),
                commit=self._commit,
            )
        return self._writers[group]

    def _oldest_kept(self, listed: ReplayableRange) -> int:
        assert self._options.keep_for is not None, "the archive is pruned"
        # One clock that jumps ahead must not empty the archive.
        now = min(listed.until, self._clock.wall())
        return now - int(self._options.keep_for * SECOND)

    async def _prune(self, listed: ReplayableRange, *, is_final: bool) -> None:
        journal, now = self._journal, self._clock.monotonic()
        await self._delete_pruned(is_final=False)
        if journal.undeleted:  # Only the newest prune's files are remembered.
            return
        # A prune needs a record. It has a pace of its own, or a busy cluster would leave it none.
        if not (is_final or journal.may_record or now >= self._next_prune_at):
            return
        before, contents = self._oldest_kept(listed), journal.contents
        if step := next_prune(contents, before):
            dropped = (e for e in contents.intervals() if e.number < step.firsts.get(e.group, 0))
            self._stats.pruned += len(list(dropped))
            journal.add(step)
            self._next_prune_at = now + self._options.pace.record_micros
        oldest_entries = (each.since for each in contents.intervals() if each.chunks)
        self._metadata.forget(Micros(min([before, *oldest_entries])))

    async def _delete_pruned(self, *, is_final: bool) -> None:
        """A store that protects its files must not stop the copying, so a refusal fails only the last round."""
        now = self._clock.monotonic()
        if not self._journal.undeleted or (now < self._next_delete_at and not is_final):
            return
        try:
            await self._journal.delete_pruned()
        except REFUSALS as error:
            if is_final:
                raise
            self._next_delete_at = now + self._options.pace.record_micros
            self._warn(f"pruned files stay, and nothing more is pruned until they can go: {error}")

    async def _commit(self, *, is_final: bool = False) -> None:
        committed, stats = await self._journal.commit(is_final=is_final), self._stats
        contents = self._journal.contents
        for group in contents.listing.followed:
            if group in committed.ends:
                self._lease.after[group] = committed.ends[group]
        stats.groups, stats.until = len(committed.ends), committed.until
        for step in committed.steps:
            if isinstance(step, Added):
                stats.entries += step.end.index - step.start.index
                stats.bytes += sum(each.size for each in step.files)
            elif isinstance(step, Began) and step.interval.after:
                stats.gaps += 1
                self._warn(describe_break(step.interval, step.interval.after))
