"""Copies all groups in rounds, and commits the head."""

import asyncio
import math
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from raftq.archive.format import CATALOG, HEAD, Head, SavedCatalog
from raftq.archive.metadata import MetadataFollower, metadata_machine
from raftq.archive.repository import ArchiveRepository
from raftq.archive.stats import ArchiveStats
from raftq.archive.writer import GroupWriter, Sizes
from raftq.backup.credentials import Protector
from raftq.backup.locks import Lock
from raftq.env.offload import offload
from raftq.errors import (
    AccessDenied,
    AuthenticationFailed,
    Busy,
    InvalidArgument,
    MomentOutOfRange,
    NotInstalled,
    RaftqError,
    UnsupportedVersion,
)
from raftq.ids import METADATA_GROUP, GroupId, Micros
from raftq.limits import SECOND
from raftq.past.cluster import Cluster
from raftq.past.lease import LogLease
from raftq.past.record import ReplayableRange
from raftq.queue.machine import QueueMachine
from raftq.tasks import at_most

_GROUPS_AT_ONCE: Final = 8
_ATTEMPTS: Final = 3
FATAL: Final = (
    AccessDenied,
    AuthenticationFailed,
    InvalidArgument,
    NotInstalled,
    UnsupportedVersion,
)
_SIZES: Final = Sizes()


@dataclass(frozen=True)
class Options:
    """The choices of `raftq archive`. `keep_for` is in seconds."""

    follow: bool = False
    keep_for: float | None = None
    passphrase: str | None = field(default=None, repr=False)
    with_users: bool = True
    sizes: Sizes = _SIZES


class Rounds:
    """Each round copies all groups to their present end, and commits."""

    def __init__(
        self,
        cluster: Cluster,
        repository: ArchiveRepository,
        head: Head,
        catalog: SavedCatalog,
        options: Options,
        *,
        lock: Lock,
        lease: LogLease,
        stats: ArchiveStats,
        warn: Callable[[str], None],
    ) -> None:
        self._cluster = cluster
        self._repository = repository
        self._head = head
        self._saved_catalog = catalog
        self._options = options
        self._lock = lock
        self._lease = lease
        self._stats = stats
        self._warn = warn
        self._metadata = MetadataFollower(cluster.record(METADATA_GROUP), head, catalog)
        self._writers: dict[GroupId, GroupWriter] = {}
        self._committing = asyncio.Lock()
        self._unleased: set[object] = set()
        self._may_delete = True

    async def run(self) -> dict[GroupId, RaftqError]:
        """Returns the errors of single groups, which do not stop the others."""
        head, options, metadata = self._head, self._options, self._metadata
        # Group 0 is copied no further than this, so no credential is stored before the choice.
        listed = await metadata.refresh()
        protector = Protector(self._repository.store, options.passphrase, options.with_users)
        protector.choose(has_users=metadata.has_users)
        groups = [each.group for each in metadata.catalog.groups.values() if each.state == "active"]
        if not options.with_users:
            groups.remove(METADATA_GROUP)
            self._lease.after[METADATA_GROUP] = listed.last
        head.pending = {
            g: head.pending.get(g, head.listed_at) for g in groups if g not in head.groups
        }
        head.followed, head.listed_at = groups, listed.until
        errors: dict[GroupId, RaftqError] = {}

        async def copy(group: GroupId) -> None:
            try:
                await self._copy(group, listed)
            except RaftqError as error:
                if isinstance(error, FATAL):
                    raise
                errors[group] = error

        await at_most(_GROUPS_AT_ONCE, map(copy, dict.fromkeys((*groups, *head.groups))))
        await metadata.refresh()  # For the queues that were created meanwhile.
        if options.keep_for is not None:
            metadata.forget(min((each.since for each in head.groups.values()), default=Micros(0)))
        await self._commit()
        for address, problem in self._lease.problems.items():
            if address not in self._unleased:
                self._warn(f"{address} may compact entries before they are archived: {problem}")
        self._unleased = set(self._lease.problems)
        return errors

    async def _copy(self, group: GroupId, listed: ReplayableRange) -> None:
        writer, keep_for = await self._writer(group), self._options.keep_for
        is_followed = group in self._head.followed
        for attempts_left in reversed(range(_ATTEMPTS if is_followed else 0)):
            extent = await self._cluster.record(group).extent() if group else listed
            try:
                await writer.copy(extent, self._head.pending.get(group, Micros(0)))
                break
            except MomentOutOfRange:
                if not attempts_left:
                    raise
        if keep_for is not None:
            # One clock that jumps ahead must not empty the archive.
            now = min(listed.until, self._stats.now())
            await writer.prune(now - int(keep_for * SECOND), may_roll=is_followed)

    async def _writer(self, group: GroupId) -> GroupWriter:
        if group not in self._writers:
            sizes, keep_for = self._options.sizes, self._options.keep_for or math.inf
            writer = GroupWriter(
                self._repository,
                group,
                self._cluster.record(group),
                QueueMachine if group else partial(metadata_machine, self._head),
                self._head.groups.get(group),
                sizes=sizes._replace(
                    interval_micros=int(min(sizes.interval_micros, keep_for * SECOND))
                ),
                commit=self._commit,
                stats=self._stats,
                warn=self._warn,
            )
            # At once, because it may write the same files again.
            await self._delete(await offload(writer.unused))
            self._writers[group] = writer
        if not self._may_delete:
            self._writers[group].sizes = self._writers[group].sizes._replace(merge_bytes=0)
        return self._writers[group]

    async def _commit(self) -> None:
        async with self._committing:
            head, obsolete = self._head, list[str]()
            entries, size = self._stats.entries, self._stats.bytes
            for group, writer in self._writers.items():
                if writer.head is not None:
                    head.groups[group] = writer.head
                    head.pending.pop(group, None)
                obsolete += writer.obsolete
                entries, size = entries + writer.new_entries, size + writer.new_bytes
                writer.obsolete, writer.new_entries, writer.new_bytes = [], 0, 0
            await offload(self._save, self._metadata.catalog)
            for group in head.followed:
                if group in head.groups:
                    self._lease.after[group] = head.groups[group].current.end.index
            self._stats.groups, self._stats.until = len(head.groups), head.until
            self._stats.entries, self._stats.bytes = entries, size
            await self._delete(obsolete)

    def _save(self, catalog: SavedCatalog) -> None:
        self._lock.renew()
        if self._lock.has_lapsed:
            raise Busy(f"the lock on {self._repository.store} expired while the command ran")
        if catalog != self._saved_catalog:
            self._repository.save(CATALOG, catalog)
        self._saved_catalog = catalog
        self._repository.save(HEAD, self._head)

    async def _delete(self, names: list[str]) -> None:
        try:
            if names and self._may_delete:
                await offload(self._repository.store.delete_all, names)
        except (AccessDenied, InvalidArgument):
            if self._options.keep_for is not None:
                raise
            self._may_delete = False
