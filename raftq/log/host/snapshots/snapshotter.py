"""Takes and loads state machine snapshots, and takes digests, while the node's groups keep running.

Digesting or loading a large state takes seconds. In one piece it would hold up the heartbeats of every group on the
node, and cause elections. So such work runs in short steps, between the event loop's other callbacks (`Stepper`).

Replicas take snapshots at the same indexes, so that a new leader can resume a snapshot transfer.
A snapshot is due:

- at each multiple of `snapshot_entries`. While the state is large, only every second, fourth, eighth
  or sixteenth multiple counts, for digests too;
- after `snapshot_bytes` of entries since the last due index;
- after entries that would be slow to replay, by the state machine's own measure of cost (`Costed`);
- in the metadata group, after many commands, because one entry may hold hundreds.

A due index is skipped if the previous snapshot is still being written. The counters start again even
so, or a replica with a slow disk would choose other indexes than its peers from then on.

The state machine yields its state at that index in slices. One slice (up to 5 ms) is written per loop
iteration. A snapshot counts only once it is durable; until then the previous one and the log after it
are kept. A snapshot that fails (a full disk, or a bug in the state machine) is discarded, counted and
logged, and the next is taken at the next such index. The replica keeps running: no guarantee depends
on a snapshot, and a bug would stop all replicas at the same index.

A digest, a hash of the state, is taken in steps at every multiple of `checkpoint_entries`. The leader sends
its digest in heartbeats, and a replica with a different one at the same index has diverged.

A received snapshot is verified and decoded into a second state before it is made durable, while the replica
goes on with its old state. Installing it then only swaps the two, and the old one is freed in steps.

A starting node loads its own snapshots at once: it does not serve anyone yet.
"""

from asyncio import AbstractEventLoop
from collections.abc import Callable, Generator, Iterator
from contextlib import closing
from typing import Any, Final

from raftq.base.env import Clock
from raftq.base.ids import Index, Micros, Term
from raftq.base.observability.logs import logger
from raftq.errors import RaftqError
from raftq.log.host.tuning import Tuning
from raftq.log.host.view import ReplicaView
from raftq.log.machine import Costed, Incremental, LoadedSnapshot, SelfContained
from raftq.log.raft import Entry, SnapshotMeta
from raftq.log.storage.file_reads import is_read_error
from raftq.log.storage.snapshot_store import SnapshotWriter

_ITERATION_US: Final = 2_000
_ITERATION_STEPS: Final = 64
"""After either limit the work continues in the next iteration of the loop."""

_log = logger("raftq.host")

_AMORTIZED: Final = 16
"""A snapshot that only shortens the replay waits until replaying costs this many times more than taking it."""
_BYTES_PER_COST: Final = 4_096
"""Writing this much of a snapshot is one unit of `Costed`."""
_DOUBLINGS_MAX: Final = 4
"""Limits how much longer the log after a large snapshot gets, and so its replay."""


class Stepper:
    """Runs generators that yield after each step."""

    def __init__(self, loop: AbstractEventLoop, clock: Clock) -> None:
        self._loop = loop
        self._clock = clock

    def run(
        self,
        steps: Generator[Any, None, Any] | Iterator[None],
        done: Callable[[Any], None] = lambda _: None,
        failed: Callable[[Exception], None] | None = None,
    ) -> None:
        """Run `steps` to their end, starting at once, so that short work ends before this returns.

        `done` gets the generator's result, and `failed` its exception. Without `failed`, the exception
        is raised: to the caller at first, and to the event loop in later iterations.
        """
        until = self._clock.monotonic() + _ITERATION_US
        try:
            for _ in range(_ITERATION_STEPS):
                next(steps)
                if self._clock.monotonic() >= until:
                    break
        except StopIteration as end:
            result = end.value
        except Exception as error:
            if failed is None:
                raise
            failed(error)
            return
        else:
            self._loop.call_soon(self.run, steps, done, failed)
            return
        done(result)  # This is outside the `try`, so that its own errors do not go to `failed`.


class Snapshotter:
    """Schedules and writes one replica's snapshots."""

    def __init__(self, group: ReplicaView, loop: AbstractEventLoop, tuning: Tuning, stepper: Stepper) -> None:
        self._stepper = stepper
        self._is_digesting = False
        self._group = group
        self._tuning = tuning
        self._loop = loop
        # These three count what was applied since the last due index.
        self._bytes_since = 0
        self._cost_since = 0
        self._commands_since = 0
        self._costed = group.machine if isinstance(group.machine, Costed) else None
        self._self_contained = group.machine if isinstance(group.machine, SelfContained) else None
        self._is_wanted = False
        self._last: tuple[Index, Term, bytes, Micros] | None = None
        """The index, term, chain value and log time of the last entry that the state reflects."""
        self._slices: Iterator[bytes] | None = None
        self._writer: SnapshotWriter | None = None
        self.failures = 0
        """Snapshots that failed since the node started."""

    def applied(self, entry: Entry, commands: int) -> None:
        """Count an applied entry with this many commands, and begin a snapshot or a digest if one is due."""
        self._bytes_since += entry.size
        self._commands_since += commands
        # This runs for every entry, so the remainders are tested here, without a call.
        index = entry.index
        self._last = (index, entry.term, entry.chain, entry.log_time)
        checkpoint_entries = self._tuning.checkpoint_entries
        snapshot_entries = self._tuning.snapshot_entries
        if index % checkpoint_entries == 0 and self._counts(index // checkpoint_entries):
            self._checkpoint(index)
        # The cost comes first, because that call must count every entry.
        is_due = (
            self._add_replay_cost(commands)
            or (index % snapshot_entries == 0 and self._counts(index // snapshot_entries))
            or self._bytes_since >= self._tuning.snapshot_bytes
            or self._has_many_commands()
        )
        if is_due:
            self._bytes_since = 0
            self._cost_since = 0
            self._commands_since = 0
        if self._slices is None and (is_due or self._is_wanted):
            self._begin(*self._last)

    def _has_many_commands(self) -> bool:
        """Whether the metadata group needs a snapshot to bound its replay, which delays a node's start."""
        machine = self._self_contained
        return (
            machine is not None
            and machine.is_self_contained
            and self._commands_since > self._tuning.snapshot_entries * machine.snapshot_spacing
        )

    def _counts(self, multiple: int) -> bool:
        """Return whether this multiple of an interval gets its snapshot or digest.

        The spacing is a power of two, so that replicas whose sizes differ still share most indexes.
        """
        if (machine := self._self_contained) is not None:
            # Truncating its log relies on the same indexes on every replica.
            return multiple % machine.snapshot_spacing == 0
        if self._costed is None:
            return True
        # The spacing doubles at `large_snapshot_bytes`, and again whenever the size doubles.
        relative_size = self._group.log.snapshots.newest_bytes // self._tuning.large_snapshot_bytes
        spacing = 1 << min(relative_size.bit_length(), _DOUBLINGS_MAX)
        return multiple % spacing == 0

    def digest(self, done: Callable[[bytes], None], failed: Callable[[Exception], None]) -> None:
        """Compute the digest of the state as it is now. `done` may be called before this returns."""
        machine = self._group.machine
        if isinstance(machine, Incremental):
            self._stepper.run(machine.digest_steps(), done, failed)
        else:
            done(machine.digest())

    def _checkpoint(self, index: Index) -> None:
        def done(digest: bytes) -> None:
            self._is_digesting = False
            if not self._group.stopped:
                self._group.raft.checkpoint(index, digest)
                if self._group.raft.diverged is not None:
                    self._group.wake_for_maintenance()

        def failed(error: Exception) -> None:
            self._is_digesting = False
            self._loop.call_exception_handler({"message": "a digest failed", "exception": error})

        # A checkpoint is skipped while the previous digest runs, so that digests cannot pile up.
        if not self._is_digesting:
            self._is_digesting = True
            self.digest(done, failed)

    def _add_replay_cost(self, commands: int) -> bool:
        """Count the cost of the entry just applied, and return whether it makes a snapshot due."""
        if self._costed is None:
            return False
        # Each command counts too: an entry may hold hundreds of single sends.
        cost = commands + self._costed.take_apply_cost()
        self._cost_since += cost
        limit = self._tuning.snapshot_apply_cost
        if self._cost_since < limit:
            return False
        # `snapshot_cost` visits every partition in use. So it is called only when this entry has taken
        # the total across a multiple of a hundredth of the limit.
        has_crossed_multiple = self._cost_since % (limit // 100 + 1) < cost
        if not has_crossed_multiple:
            return False
        writing_cost = self._group.log.snapshots.newest_bytes // _BYTES_PER_COST
        return _AMORTIZED * max(self._costed.snapshot_cost(), writing_cost) <= self._cost_since

    @property
    def is_busy(self) -> bool:
        """Whether a snapshot is being written."""
        return self._slices is not None

    @property
    def has_commands(self) -> bool:
        """Whether the state comes from more than the first entries of a new group."""
        return self._commands_since > 0 or self._group.log.snapshot.index > 0

    def take_soon(self) -> None:
        """Take a snapshot at the next applied entry, to replace a damaged one or to free space."""
        self._is_wanted = True

    def take_now(self) -> None:
        """Take a snapshot of the current state, unless one is being written."""
        self._is_wanted = True
        if self._slices is None and self._last is not None:
            self._begin(*self._last)

    def restored(self, snapshot: SnapshotMeta) -> None:
        """Note that the state machine has been reset to this snapshot."""
        self._last = (snapshot.index, snapshot.term, snapshot.chain, snapshot.log_time)

    def _begin(self, index: Index, term: Term, chain: bytes, log_time: Micros) -> None:
        group = self._group
        meta = SnapshotMeta(index, term, chain, log_time, group.raft.membership_at(index))
        self._is_wanted = False
        try:
            self._slices = group.machine.snapshot()
        except Exception as error:
            self._internal_error(error)
            return
        self._writer = group.log.begin_snapshot(meta, self._finished)
        self._loop.call_soon(self._write_slice)

    def _write_slice(self) -> None:
        assert self._slices is not None
        assert self._writer is not None
        if self._group.stopped:
            return
        try:
            chunk = next(self._slices, None)
        except Exception as error:
            self._writer.abandon()
            self._slices = None
            self._writer = None
            self._internal_error(error)
            return
        if chunk is None:
            self._writer.finish()
            return
        self._writer.write(chunk)
        self._loop.call_soon(self._write_slice)

    def _finished(self) -> None:
        """Handle the end of the write: the snapshot is durable, or has failed."""
        assert self._writer is not None
        problem = self._writer.problem
        self._slices = None
        self._writer = None
        if problem is not None:
            self._failed(problem)
        elif not self._group.stopped:
            self._group.raft.compacted()
            self._group.wake_for_maintenance()  # The log before it can now be compacted.

    def _failed(self, reason: str) -> None:
        self.failures += 1
        _log.warning("snapshot failed", group=self._group.group, reason=reason)

    def _internal_error(self, error: Exception) -> None:
        self._failed(f"internal error: {error!r}")
        self._loop.call_exception_handler({"message": "a snapshot failed", "exception": error})


class SnapshotLoader:
    """Restores one replica's state machine."""

    def __init__(self, group: ReplicaView, stepper: Stepper) -> None:
        self._group = group
        self._stepper = stepper
        self._loaded_index = Index(0)
        self._loaded: LoadedSnapshot | None = None
        """The state of the snapshot at `_loaded_index`, until it is installed or no longer needed."""
        self._slices: list[bytes] | None = None
        """Its bytes instead, for a state machine that cannot load ahead. An installation must not need the disk."""

    def finish(self, writer: SnapshotWriter) -> None:
        """Load a snapshot whose last chunk has arrived, and then finish its writer."""
        self._stepper.run(self._load_and_finish(writer))

    def _load_and_finish(self, writer: SnapshotWriter) -> Generator[None]:
        with closing(self._verify_and_load(writer)) as steps:
            for _ in steps:
                yield
                # The group may have stopped since the last step, or a newer transfer may have begun.
                if self._group.stopped or writer.is_abandoned:
                    writer.abandon()
                    return
        writer.finish()

    def _verify_and_load(self, writer: SnapshotWriter) -> Generator[None]:
        for _ in writer.verify():
            yield
        machine = self._group.machine
        if writer.problem is not None:
            return
        try:
            if isinstance(machine, Incremental):
                loaded = yield from machine.load(writer.slices())
                self._discard()
                self._loaded = loaded
            else:
                self._slices = list(writer.slices())
            self._loaded_index = writer.index
        except (RaftqError, OSError) as error:
            # If it cannot be decoded, `restore` meets the same error and the replica is quarantined.
            if is_read_error(error):  # A state machine reports that as corruption.
                writer.reject(str(error))  # The peer sends it again.

    def restore(self) -> None:
        """Reset the state machine to the newest stored snapshot, if there is one."""
        log = self._group.log
        stored = None if log.needs_snapshot else log.read_snapshot()
        if stored is None:
            return
        meta, slices = stored
        assert meta.index == log.snapshot.index
        if self._loaded is not None and self._loaded_index == meta.index:
            loaded = self._loaded
            self._loaded = None
            self._stepper.run(loaded.install())
        elif self._slices is not None and self._loaded_index == meta.index:
            self._group.machine.restore(iter(self._slices))
            self._slices = None
        else:  # Nothing was loaded ahead for this snapshot, so the node waits while it is decoded.
            self._group.machine.restore(slices)

    def tick(self) -> None:
        """Free a loaded state that is of no use, because the replica has applied its log beyond it."""
        if self._group.applied_index > self._loaded_index:
            self._discard()

    def _discard(self) -> None:
        self._slices = None
        if self._loaded is not None:
            loaded = self._loaded
            self._loaded = None
            self._stepper.run(loaded.discard())
