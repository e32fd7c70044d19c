"""Keeps the nodes from compacting what `raftq archive` has not copied yet, through all attempts of a run.

The log lease of an archive has a key that its records give, so every run takes over its predecessor's. A run that
has not read those yet takes a *provisional* log lease, which keeps all entries.

Rules:

1. An attempt holds a log lease before it waits for a leader or for the store. Either can be away for longer than
   a log lease lasts, and the archiver can be restarted meanwhile.
2. A run that is refused, or finds another archiver, ends its provisional log lease. A service that is restarted
   for ever would otherwise keep all entries for ever.
3. Only a new run that has opened the archive takes back a log lease that an administrator has ended. An archiver
   that keeps failing is the usual reason to end one.
"""

from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

from xxhash import xxh3_64_intdigest

from raftq.archive.contents import ArchiveContents
from raftq.archive.retries import FinalRefusal
from raftq.archive.rounds import describe_refusal
from raftq.base.wire.operations import ARCHIVER_HOLDER
from raftq.errors import Busy
from raftq.past.cluster import Cluster
from raftq.past.lease import LogLease


class ArchiverLeases:
    """The log leases of one run.

    Args:
        destination: Names the archive's store.
        seconds: How long a log lease lasts without a renewal.
        follows: Whether the run has `follow`. Only then does a log lease outlast it.
        warn: Is told of the nodes on which an administrator has ended the log lease.
    """

    def __init__(self, destination: str, *, seconds: float, follows: bool, warn: Callable[[str], None]) -> None:
        self._destination = destination
        self._follows = follows
        self._warn = warn
        # `hold_others` keeps all entries of the groups that `after` does not name.
        self._new_lease = partial(
            Cluster.lease, holder=ARCHIVER_HOLDER, hold_others=True, seconds=seconds, release=not follows
        )
        self._last_lease: Callable[[Cluster], LogLease] | None = None
        """Makes the previous attempt's log lease again, on a new connection."""
        self._has_taken_lease = False

    @asynccontextmanager
    async def while_opening(self, cluster: Cluster) -> AsyncIterator[None]:
        """Keep the entries during a block that opens the archive and calls `take`."""
        if self._last_lease is not None:
            async with self._last_lease(cluster) as lease:
                for address in lease.ended_on:
                    self._warn(describe_refusal(address, lease.problems[address]))
                yield
        elif self._follows and not self._has_taken_lease:
            async with self._provisional(cluster):
                yield
        else:
            yield

    @asynccontextmanager
    async def _provisional(self, cluster: Cluster) -> AsyncIterator[None]:
        lease = self._new_lease(cluster, key=_key_of(self._destination))
        async with lease:
            try:
                yield
            except Busy, FinalRefusal:
                lease.ends_on_exit = True
                raise
            lease.ends_on_exit = True

    async def take(self, cluster: Cluster, contents: ArchiveContents, stack: AsyncExitStack) -> LogLease:
        """Make the nodes keep every entry that is not archived. The log lease is renewed until `stack` ends."""
        new_lease = partial(self._new_lease, key=_key_of(str(contents.origin.created_at)))
        ends = {group: log.current.end.index for group, log in contents.logs.items()}
        lease = new_lease(cluster, after=ends, retake=not self._has_taken_lease)
        await stack.enter_async_context(lease)
        self._has_taken_lease = True
        # The rounds advance `lease.after` in place, so a retry renews from the last commit.
        self._last_lease = partial(new_lease, after=lease.after)
        return lease

    def leave_to_other_archiver(self) -> None:
        """Stop renewing the log lease, which another archiver advances. A renewal would move it back."""
        self._last_lease = None


def _key_of(name: str) -> int:
    """A log lease's key, which has 63 bits."""
    return xxh3_64_intdigest(name.encode(errors="backslashreplace")) >> 1
