"""Runs the rounds of `raftq archive`. Each lists the cluster's groups, copies each group's log to its present
end, prunes, and commits.

Rules:

1. The metadata group is copied only as far as it was replayed at the start of the round. A later entry could
   create the first user, whose credentials would be stored before the check that they are protected.
2. The log lease, which keeps nodes from compacting, advances only over committed entries. Otherwise a kill
   would lose entries that the nodes no longer have.
3. One group's failure does not stop the others, unless it is a refusal that would hit them all.
4. `journal.py` remembers only the files of the newest prune. So there is no further prune until those are
   deleted, or they would stay for ever.
5. The first round also prunes before it copies. On a full store the copying fails, and only a prune makes room.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from raftq.archive.group_writer import GroupWriter, IntervalSizes, describe_break
from raftq.archive.journal import REFUSALS, Journal, JournalPace
from raftq.archive.metadata_follower import MetadataFollower, metadata_machine
from raftq.archive.progress_metrics import ArchiveStats
from raftq.archive.pruning import describe_strays, find_pruned_strays, next_prune
from raftq.archive.record_format import CatalogUpdated, EntriesAdded, GroupListing, IntervalBegun
from raftq.archive.repository import ArchiveRepository
from raftq.base.env import Clock
from raftq.base.env.threads import offload
from raftq.base.ids import METADATA_GROUP, GroupId, Micros
from raftq.base.limits import SECOND
from raftq.base.task_groups import at_most
from raftq.broker.metadata.table_rows import Group
from raftq.broker.queue.machine import QueueMachine
from raftq.copies.backup.credentials import CredentialProtector
from raftq.errors import (
    AccessDenied,
    AuthenticationFailed,
    ConnectionFailed,
    CredentialsExpired,
    InvalidArgument,
    MomentOutOfRange,
    NotInstalled,
    RaftqError,
    Timeout,
    UnsupportedVersion,
)
from raftq.past.cluster import Cluster
from raftq.past.reader_log_lease import LogLease
from raftq.past.recorded_log import ReplayableRange

REFUSED: Final = (AccessDenied, AuthenticationFailed, InvalidArgument)
"""From the cluster these are final, and from a store they are retried for a while."""
UNSUPPORTED: Final = (NotInstalled, UnsupportedVersion)
_RETRY_REFUSALS_US: Final = 300 * SECOND

_GROUPS_AT_ONCE: Final = 8
_ATTEMPTS: Final = 3
"""How often a round tries to copy a group whose entries are compacted during the copy."""
_SIZES: Final = IntervalSizes()
_PACE: Final = JournalPace()


class FinalRefusal(Exception):
    """Carries an error that no retry can change."""

    def __init__(self, error: RaftqError) -> None:
        self.error = error


@contextmanager
def refusals_are_final() -> Iterator[None]:
    """Wrap the decisions of the cluster or the archiver, whose errors have the same types as the store's."""
    try:
        yield
    except CredentialsExpired:
        raise
    except REFUSED as error:
        raise FinalRefusal(error) from error


@dataclass
class ArchiverRetries:
    """Decides whether to retry, from how far the run has come.

    The archiver sets the flags, and clears `refused_since` after each round.

    An archiver that has stopped leaves a gap once the nodes compact, so it retries nearly everything. It ends
    only where the operator must act:

    1. A library or a newer release is needed.
    2. The cluster, or the archiver itself, refuses: the login, the passphrase or the archive's owner is wrong.
       A token file that has worked is the exception, because a new token needs no restart.
    3. The run has not opened the archive yet. Most failures then come from a wrong URL, path or key, which the
       user should see at once. Only timeouts and failed connections are retried, once the cluster has responded.
    4. The store has refused every attempt for five minutes. A refusal can be temporary, while a policy is
       replaced. But a process cannot see new keys in its environment, so in the end it needs a restart.
    """

    has_reached_cluster: bool = False
    has_opened_archive: bool = False
    refused_since: int | None = None
    """Since when every attempt has ended with a refusal by the store."""

    def allows(self, error: Exception, now: int) -> bool:
        if isinstance(error, UNSUPPORTED):
            return False
        if not self.has_opened_archive:
            return self.has_reached_cluster and isinstance(error, (ConnectionFailed, Timeout))
        if isinstance(error, CredentialsExpired) or not isinstance(error, REFUSED):
            self.refused_since = None
            return True
        if self.refused_since is None:
            self.refused_since = now
        return now - self.refused_since < _RETRY_REFUSALS_US


@dataclass(frozen=True)
class ArchiverOptions:
    """The choices of `raftq archive`. `keep_for` is in seconds."""

    follow: bool = False
    keep_for: float | None = None
    passphrase: str | None = field(default=None, repr=False)
    with_users: bool = True  # Whether the metadata group, which has their credentials, is copied.
    # Lets a copy of the cluster at new addresses continue the archive.
    accept_relocation: bool = False
    begin_again: bool = False  # Accepts an empty destination at which the cluster has had an archive.
    sizes: IntervalSizes = _SIZES  # An interval is a snapshot and the entries after it.
    pace: JournalPace = _PACE


class ArchiverRounds:
    """Each round copies all groups to their present end, prunes, and commits."""

    def __init__(
        self,
        cluster: Cluster,
        repository: ArchiveRepository,
        journal: Journal,
        options: ArchiverOptions,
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
        log = cluster.record(METADATA_GROUP)  # A reader of the group's log.
        self._metadata = MetadataFollower(log, journal.contents)
        self._writers: dict[GroupId, GroupWriter] = {}
        self._nodes_without_lease: set[object] = set()
        """The addresses of the nodes that have not granted the log lease, and were warned of."""
        self._ended_on: set[object] = set()
        """Those of them on which an administrator has ended it."""
        self._next_delete_at = 0
        self._next_prune_at = 0
        self._is_first_round = True
        self._pruned_strays: dict[str, int] = {}
        self._listed_firsts: dict[GroupId, int] | None = None
        """What was pruned when `_pruned_strays` were listed."""

    async def run(self, *, is_final: bool) -> dict[GroupId, RaftqError]:
        """Run one round. Returns the errors of the groups that could not be copied to their end."""
        began_at = self._clock.monotonic()
        metadata = self._metadata
        options = self._options
        metadata_extent = await metadata.refresh()  # An extent is the replayable range of a log.
        protector = CredentialProtector(self._repository.store, options.passphrase, options.with_users)
        with refusals_are_final():
            # This raises if the users' credentials would reach a shared store without a passphrase.
            protector.choose(has_users=metadata.has_users)
        groups = metadata.groups
        followed = self._update_listing(groups, metadata_extent)
        self._update_catalog(groups)  # The archive's list of groups and queues.
        if self._is_first_round and options.keep_for is not None:
            await self._make_room(metadata_extent)
        self._is_first_round = False
        errors = await self._copy_groups(followed, metadata_extent)
        # The copied entries can belong to queues that were created meanwhile, which the catalog must name.
        await metadata.refresh()
        if options.keep_for is not None:
            await self._prune(metadata_extent, is_final=is_final)
            self._forget_queues(metadata_extent)
        self._update_catalog(groups)
        await self._commit(is_final=is_final)
        if not errors:
            self._stats.complete_at = began_at
        if options.keep_for is not None:
            await self._delete_pruned(is_final=is_final)
            await self._delete_strays(metadata_extent)
        self._warn_of_nodes_without_lease()
        return errors

    def _update_listing(self, groups: dict[int, Group], metadata_extent: ReplayableRange) -> list[GroupId]:
        """Note in the journal which groups are copied from now on, and return them."""
        contents = self._journal.contents
        followed = [row.group for row in groups.values() if row.state == "active"]
        if not self._options.with_users:
            followed.remove(METADATA_GROUP)
            # No commit advances the log lease of a group that is not copied, so it could never be compacted.
            self._lease.after[METADATA_GROUP] = metadata_extent.last
        # A group that is new in this listing did not exist at the time of the last one, so the archive is
        # complete up to that time without it.
        pending = contents.pending
        absent_at = {
            group: pending.get(group, contents.listing.listed_at) for group in followed if group not in contents.logs
        }
        if METADATA_GROUP in absent_at:
            # It has always existed, even if earlier runs left it out.
            absent_at[METADATA_GROUP] = Micros(0)
        for group in sorted({*contents.listing.followed} - {*followed, METADATA_GROUP}):
            self._warn(f"group {group} is no longer in the cluster, as after a restore")
        contents.listing = GroupListing(listed_at=metadata_extent.until, followed=tuple(followed), absent_at=absent_at)
        return followed

    def _update_catalog(self, groups: dict[int, Group]) -> None:
        """Add the changed queues to the journal.

        `groups` must be those of this round's listing. A newer group is not copied yet, and an audit that
        found it in the catalog would report it as missing.
        """
        step = self._metadata.take_changes(groups, self._journal.contents)
        if step != CatalogUpdated(groups=self._journal.contents.groups):
            self._journal.add(step)

    async def _copy_groups(
        self, followed: list[GroupId], metadata_extent: ReplayableRange
    ) -> dict[GroupId, RaftqError]:
        errors: dict[GroupId, RaftqError] = {}

        async def copy(group: GroupId) -> None:
            try:
                await self._copy(group, metadata_extent)
            except RaftqError as error:
                if isinstance(error, (*REFUSED, *UNSUPPORTED)):
                    raise
                errors[group] = error

        await at_most(_GROUPS_AT_ONCE, map(copy, followed))
        return errors

    async def _copy(self, group: GroupId, metadata_extent: ReplayableRange) -> None:
        writer = self._writer(group)
        for attempts_left in reversed(range(_ATTEMPTS)):
            if group == METADATA_GROUP:
                extent = metadata_extent
            else:
                extent = await self._cluster.record(group).extent()
            try:
                await writer.copy(extent, self._journal.contents.pending.get(group, Micros(0)))
                break
            except MomentOutOfRange:  # The nodes have compacted the entries meanwhile.
                if attempts_left == 0:
                    raise
        if self._options.keep_for is not None:
            await writer.close_if_older(self._oldest_kept_time(metadata_extent))

    def _writer(self, group: GroupId) -> GroupWriter:
        if group not in self._writers:
            origin = self._journal.contents.origin
            is_metadata = group == METADATA_GROUP
            self._writers[group] = GroupWriter(
                self._repository,
                self._journal,
                group,
                self._cluster.record(group),
                partial(metadata_machine, origin) if is_metadata else QueueMachine,
                sizes=self._sizes(),
                commit=self._commit,
            )
        return self._writers[group]

    def _sizes(self) -> IntervalSizes:
        sizes = self._options.sizes
        if not self._options.keep_for:
            return sizes
        # An interval is pruned whole, so a longer one would keep entries far beyond `keep_for`.
        interval_us = int(min(sizes.interval_us, self._options.keep_for * SECOND))
        return sizes._replace(interval_us=interval_us)

    def _oldest_kept_time(self, metadata_extent: ReplayableRange) -> int:
        assert self._options.keep_for is not None, "the archive is pruned"
        # The earlier of the cluster's and this machine's time counts, so that one clock that jumps ahead
        # cannot empty the archive.
        now = min(metadata_extent.until, self._clock.wall())
        return now - int(self._options.keep_for * SECOND)

    async def _make_room(self, metadata_extent: ReplayableRange) -> None:
        """Prune, and delete the pruned files at once."""
        firsts_before = self._journal.contents.firsts
        await self._prune(metadata_extent, is_final=False)
        if self._journal.contents.firsts != firsts_before:
            await self._commit()
            await self._delete_pruned(is_final=False)
        await self._delete_strays(metadata_extent)

    async def _prune(self, metadata_extent: ReplayableRange, *, is_final: bool) -> None:
        journal = self._journal
        now = self._clock.monotonic()
        await self._delete_pruned(is_final=False)
        if journal.undeleted:
            return
        # A prune forces a permanent record, and those are rate-limited. A busy cluster can use up the
        # journal's whole budget, so prunes also have their own.
        may_prune = is_final or journal.may_record or now >= self._next_prune_at
        if not may_prune:
            return
        before = self._oldest_kept_time(metadata_extent)
        contents = journal.contents
        if (step := next_prune(contents, before)) is not None:
            for interval in contents.intervals():
                if interval.number < step.firsts.get(interval.group, 0):
                    self._stats.pruned += 1
            journal.add(step)
            self._next_prune_at = now + self._options.pace.record_us

    def _forget_queues(self, metadata_extent: ReplayableRange) -> None:
        """Drop the deleted queues of which no interval may have entries. Only the copying shows which those are."""
        starts = (interval.since for interval in self._journal.contents.intervals() if interval.chunks)
        self._metadata.forget(Micros(min([self._oldest_kept_time(metadata_extent), *starts])))

    async def _delete_strays(self, metadata_extent: ReplayableRange) -> None:
        """Delete the files that a kill has left in intervals which are pruned by now. Call it after a commit."""
        journal = self._journal
        if self._listed_firsts != journal.contents.firsts:
            self._pruned_strays = await offload(find_pruned_strays, self._repository, journal.contents)
            self._listed_firsts = journal.contents.firsts
        before = self._oldest_kept_time(metadata_extent)
        expired = [name for name, newest_time in self._pruned_strays.items() if newest_time < before]
        if not expired:
            return
        try:
            await journal.delete_strays(expired)
        except REFUSALS as error:
            self._warn(f"{describe_strays(expired)}, and they stay until a later prune can delete them: {error}")
        for name in expired:
            del self._pruned_strays[name]

    async def _delete_pruned(self, *, is_final: bool) -> None:
        """Delete the pruned files.

        A store that protects its files must not stop the copying, so a refusal fails only the last round.
        """
        now = self._clock.monotonic()
        is_pausing = now < self._next_delete_at and not is_final
        if not self._journal.undeleted or is_pausing:
            return
        try:
            await self._journal.delete_pruned()
        except REFUSALS as error:
            if is_final:
                raise
            self._next_delete_at = now + self._options.pace.record_us
            self._warn(f"pruned files stay, and nothing more is pruned until they can go: {error}")

    async def _commit(self, *, is_final: bool = False) -> None:
        committed = await self._journal.commit(is_final=is_final)
        for group in self._journal.contents.listing.followed:
            if group in committed.ends:
                self._lease.after[group] = committed.ends[group]
        stats = self._stats
        stats.groups = len(committed.ends)
        stats.until = committed.until
        for step in committed.steps:
            if isinstance(step, EntriesAdded):
                stats.entries += step.end.index - step.start.index
                stats.bytes += sum(file.size for file in step.files)
            # `after` is set if the interval does not continue the one before it.
            elif isinstance(step, IntervalBegun) and step.interval.after:
                stats.gaps += 1
                self._warn(describe_break(step.interval, step.interval.after))

    def _warn_of_nodes_without_lease(self) -> None:
        for address, problem in self._lease.problems.items():
            # Only a restart takes back an ended log lease, so warn of that even after another warning.
            is_newly_ended = address in self._lease.ended_on and address not in self._ended_on
            if address not in self._nodes_without_lease or is_newly_ended:
                self._warn(describe_refusal(address, problem))
        self._nodes_without_lease = set(self._lease.problems)
        self._ended_on = set(self._lease.ended_on)


def describe_refusal(address: object, problem: str) -> str:
    """The warning about a node that does not grant the log lease."""
    return f"{address} may compact entries before they are archived: {problem}"
