"""Loads a peer's snapshot in steps, so that the node's other groups keep running.

A received snapshot is verified and decoded into a second state before it is made durable, while the replica
goes on with its old state. Installing it then only swaps the two, and the old one is freed in steps.

A starting node loads its own snapshots at once: it does not serve anyone yet.
"""

from collections.abc import Generator
from contextlib import closing

from raftq.base.ids import Index
from raftq.errors import RaftqError
from raftq.log.host.snapshots.stepping import Stepper
from raftq.log.host.view import ReplicaView
from raftq.log.machine import Incremental, LoadedSnapshot
from raftq.log.storage.reading import is_read_error
from raftq.log.storage.snapshots import SnapshotWriter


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
