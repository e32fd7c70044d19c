"""Copies the committed logs of all groups to a log archive, once or continuously."""

import asyncio
import math
import re
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Final

from xxhash import xxh3_64_intdigest

from raftq.archive import ownership
from raftq.archive.chain import Chain, is_unchanged, later_prunes
from raftq.archive.contents import Contents
from raftq.archive.format import Origin, Pruned
from raftq.archive.journal import Journal
from raftq.archive.reader import read_chain
from raftq.archive.repository import ArchiveRepository
from raftq.archive.retries import FinalRefusal, Retries, refusals_are_final
from raftq.archive.rounds import Options, Rounds
from raftq.archive.stats import ArchiveStats
from raftq.archive.strays import describe_strays, find_strays
from raftq.backup.locks import Lock
from raftq.backup.repository import Repository
from raftq.backup.store import Store, delete_or_replace
from raftq.env import Clock
from raftq.env.offload import offload
from raftq.env.process import is_alive
from raftq.errors import (
    Busy,
    Corrupted,
    InvalidArgument,
    RaftqError,
)
from raftq.limits import SECOND
from raftq.past.cluster import Cluster, Identity
from raftq.past.lease import LogLease
from raftq.past.record import utc

ROUND_SECONDS: Final = 5
LEASE_SECONDS: Final = 600
"""Nodes keep what is not archived for this long after the archiver stops."""
LOCK_SECONDS: Final = 120


def check_keep_for(seconds: float | None) -> None:
    """Raises: InvalidArgument."""
    if seconds is not None and not 0 < seconds < math.inf:
        raise InvalidArgument("--keep-for must be a positive duration, such as 90d")


class Archiver:
    """One run of `raftq archive`.

    Args:
        connect: Makes a connection. A forced recovery changes the cluster's id, which needs a new one.
        store: The archive.
        options: The user's choices.
        clock: For the lock, the records and the lag.
        process: This process's namespace and id, by which a lock is known to be that of a killed run.
        warn: Told of gaps, of damage, of unknown files, and of failures that are retried.
    """

    def __init__(
        self,
        connect: Callable[[], Cluster],
        store: Store,
        options: Options,
        *,
        clock: Clock,
        process: tuple[str, int],
        warn: Callable[[str], None],
    ) -> None:
        check_keep_for(options.keep_for)
        self.stats = ArchiveStats(clock.monotonic)
        self.stopping = asyncio.Event()
        """Set it to end a run with `follow` after one more round."""
        self._connect = connect
        self._store = store
        self._options = options
        self._clock = clock
        self._process = process
        self._warn = warn
        self._retries = Retries()
        self._last_journal: Journal | None = None
        self._last_lease: Callable[[Cluster], LogLease] | None = None
        self._reported: set[str] = set()

    async def run(self) -> None:
        """With `follow`, it retries all that can pass. Raises: RaftqError, OSError."""
        while True:
            try:
                return await self._connected()
            except FinalRefusal as refusal:
                raise refusal.error from None
            except (RaftqError, OSError) as error:
                now = self._clock.monotonic()
                if not (self._options.follow and self._retries.allows(error, now)):
                    raise
                self._warn(f"{error}; trying again")
            await asyncio.sleep(ROUND_SECONDS)

    async def _connected(self) -> None:
        repository, options = ArchiveRepository(self._store), self._options
        async with self._connect() as cluster, AsyncExitStack() as stack:
            with refusals_are_final():
                identity = await cluster.identity()
            self._retries.has_reached_cluster = True
            if self._last_lease:  # The store may be down for longer than a lease lasts.
                await self._last_lease(cluster).renew()
            journal = await self._open(repository, identity, stack)
            contents = journal.contents
            new_lease = partial(
                Cluster.lease,
                holder="archive",
                hold_others=True,
                seconds=LEASE_SECONDS,
                key=xxh3_64_intdigest(b"%d" % contents.origin.created_at) >> 1,
                release=not options.follow,
            )
            ends = {group: log.current.end.index for group, log in contents.logs.items()}
            lease = await stack.enter_async_context(new_lease(cluster, after=ends))
            self._last_lease = partial(new_lease, after=lease.after)
            rounds = Rounds(
                cluster,
                repository,
                journal,
                options,
                lease=lease,
                clock=self._clock,
                stats=self.stats,
                warn=self._warn,
            )
            is_new = not contents.logs
            while True:
                is_final = not options.follow or self.stopping.is_set()
                errors = await rounds.run(is_final=is_final)
                self._retries.refused_since = None
                if is_new:
                    self._report_late_start(journal.contents)
                    is_new = False
                for group, error in errors.items():
                    if is_final:
                        text = f"group {group} was not archived to its end: {error}"
                        raise type(error)(text) from error
                    self._warn(f"group {group}: {error}; trying again")
                if is_final:
                    return
                with suppress(TimeoutError):
                    async with asyncio.timeout(ROUND_SECONDS):
                        await self.stopping.wait()

    async def _open(
        self, repository: ArchiveRepository, identity: Identity, stack: AsyncExitStack
    ) -> Journal:
        """Takes the lock until `stack` ends. A cluster that is refused has written nothing."""
        chain, origin = await offload(self._read, repository, identity)
        lock = await offload(self._free_lock, chain.contents())
        stack.push_async_callback(offload, lock.release)
        await offload(lock.renew)
        if not await offload(is_unchanged, repository, chain.tip, chain.recorded.number + 1):
            chain, origin = await offload(self._read, repository, identity)
        journal = Journal(
            repository,
            chain,
            origin,
            writer=lock.name,
            pace=self._options.pace,
            clock=self._clock,
            warn=self._warn,
        )
        sizes = await offload(lambda: dict(self._store.walk()))
        self._report_findings(chain, journal, sizes)
        await journal.resume(sizes)
        if firsts := await offload(later_prunes, self._store, journal.contents, sizes):
            # This is a copy that was made during a prune, and the notice that explains it is not a record.
            journal.add(Pruned(journal.contents.firsts | firsts))
        if origin != chain.recorded.origin:
            # From here on, a kill leaves an archive and not just files, and a retry needs no consent.
            await journal.commit()
        self._last_journal = journal
        self._retries.has_opened_archive = True
        return journal

    def _read(self, repository: ArchiveRepository, identity: Identity) -> tuple[Chain, Origin]:
        chain = read_chain(repository, holds_last_files=False)
        if chain.tip is None and Repository(self._store).backups():
            raise InvalidArgument(f"{self._store} has backups; give the log archive its own DEST")
        with refusals_are_final():
            return chain, self._origin(repository, chain, identity)

    def _origin(self, repository: ArchiveRepository, chain: Chain, identity: Identity) -> Origin:
        """For the new records. Raises: InvalidArgument, AuthenticationFailed, Corrupted, Busy."""
        store, options = self._store, self._options
        origin = chain.contents().origin
        if origin.clusters:
            # The consent counts only at the start. Later, the URL may lead to a cluster that is a drill.
            accepts = options.accept_relocation and not self._retries.has_opened_archive
            origin = ownership.continued_origin(
                origin, identity, str(store), accepts_relocation=accepts
            )
        elif chain.damage:
            raise Corrupted(
                f"{store} cannot be continued: {chain.damage[0].text}. Put back any earlier version "
                "of that file, or give another DEST"
            )
        elif self._last_journal is not None:
            raise Busy(
                f"{store} no longer holds the archive. Check its mount, or restart this command "
                "to begin a new archive there"
            )
        else:
            origin = ownership.new_origin(identity, self._clock.wall())
        if origin.salt and (options.passphrase or options.with_users):
            repository.unlock(origin, [options.passphrase] if options.passphrase else [])
        elif options.passphrase:
            origin = repository.protect(origin, options.passphrase)
        return origin

    def _free_lock(self, contents: Contents) -> Lock:
        """The lock is written once. Its holder's commits show that it still runs. Raises: Busy."""
        store = self._store
        space, pid = self._process
        held = {f"locks/{name}" for name, size in store.sizes("locks").items() if size}
        for name in sorted(held):
            found = re.fullmatch(rf"locks/archive-{space}-(\d+)", name)
            if found and int(found[1]) != pid and not is_alive(int(found[1])):
                delete_or_replace(store, name, b"")
                held.remove(name)
        lock = Lock(
            store,
            f"locks/archive-{space}-{pid}",
            excludes="archive-",
            command="archive",
            now=self._clock.wall,
            warn=self._warn,
            micros=LOCK_SECONDS * SECOND,
        )
        is_recent = abs(self._clock.wall() - contents.written_at) < LOCK_SECONDS * SECOND
        try:
            if is_recent and contents.writer in held - {lock.name}:
                raise lock.conflict(contents.writer)
            lock.check_others()  # Before it is written, or the running one would see a conflict.
        except Busy:
            self._last_lease = None  # The other archiver advances it now.
            raise
        return lock

    def _report_findings(self, chain: Chain, journal: Journal, sizes: dict[str, int]) -> None:
        store, last = self._store, self._last_journal
        if last and not last.contents.origin.is_same_archive(journal.contents.origin):
            self._warn(f"{store} now holds another archive of this cluster; continuing that one")
        elif last and journal.position < last.position:
            self._warn(f"{store} has lost its newest records; continuing from those that it has")
        lines = [
            f"{store} is damaged: {each.text}; `raftq audit` tells more" for each in chain.damage
        ]
        if chain.head_problem and chain.recorded.number:
            lines.append(f"{chain.head_problem}; it is rebuilt from the records")
        if strays := find_strays(sizes, journal.contents):
            lines.append(f"{store}: {describe_strays(strays)}; they are left alone")
        for line in lines:
            if line not in self._reported:
                self._reported.add(line)
                self._warn(line)

    def _report_late_start(self, contents: Contents) -> None:
        """An empty mount point looks like a new destination, so a new archive says what it lacks."""
        late = [log.since for log in contents.logs.values() if log.intervals[0].start.index]
        if late and self._options.keep_for is None:
            self._warn(
                f"{self._store} is a new archive, and has no history from before {utc(max(late))}. "
                "If you expected an archive there, check its mount"
            )
