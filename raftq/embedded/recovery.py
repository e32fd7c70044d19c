"""Implements `raftq cluster recover`, which forces Raft groups back into service after a quorum is lost.

It works on one local data directory: inspect it, record a decision, and then carry that out.

The directory is locked while a `QuorumRecovery` is open, so no node runs on it. Inspecting changes
nothing.
"""

import asyncio
import errno
from collections.abc import Collection
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Self

from raftq.base import levels
from raftq.base.env.disk import RealDisk
from raftq.base.ids import METADATA_GROUP, GroupId
from raftq.base.limits import READ_RETRY_US, SECOND
from raftq.base.text.commands import raftq_command
from raftq.base.text.parsing import parse_path
from raftq.broker.server.replicas import manifest, recover, rejoin
from raftq.broker.server.replicas.inspection import ReplicaReport
from raftq.broker.server.replicas.recover import RecoveryDecision, whole_node
from raftq.broker.server.replicas.survivors import SurvivorReport, UnmarkedTail, forgotten_queues, share_of, survivor
from raftq.embedded.real_environment import environment_of
from raftq.errors import InvalidArgument

__all__ = [
    "METADATA_GROUP",
    "QuorumRecovery",
    "RecoveryDecision",
    "ReplicaReport",
    "SurvivorReport",
    "UnmarkedTail",
    "forgotten_queues",
    "share_of",
    "whole_node",
]


class QuorumRecovery:
    """A locked data directory. Use it as a context manager.

    Raises: InvalidArgument if the path is not a directory, or another process holds its lock.
    """

    def __init__(self, data: str | Path) -> None:
        self.data = parse_path(data)
        if not self.data.is_dir():
            raise InvalidArgument(f"{data} is not a directory; name a node's data directory")
        disk = RealDisk(str(self.data))
        self._environment = environment_of(disk)
        self._disk = disk
        self._source = ""

    def __enter__(self) -> Self:
        try:
            self._disk.lock()
        except BaseException:
            self._disk.unlock()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._disk.unlock()

    def pending(self) -> RecoveryDecision | None:
        """An earlier decision that has not been carried out yet. Raises: Corrupted, OSError."""
        return recover.decided(self._environment)

    def finish(self) -> None:
        """Carry out the decision; call it once. Durable on return. Raises: Corrupted, OSError."""
        with self._retrying_reads():
            asyncio.run(self._finish())

    async def _finish(self) -> None:
        recover.finish(self._environment)

    def accept_losses(self) -> list[ReplicaReport]:
        """Accept what the replicas of the pending decision have lost by now, and report on them.

        Raises: Corrupted, OSError; InvalidArgument if the recovery does not fit on the disk.
        """
        try:
            with self._retrying_reads():
                return recover.accept_losses(self._environment)
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            raise InvalidArgument(f"{self.data}: {error.strerror}") from error

    def _retrying_reads(self) -> AbstractContextManager[None]:
        """Repeat failed reads, so that a passing error is not taken for damage."""
        return self._disk.retrying_reads(READ_RETRY_US / SECOND)

    def inspect(self) -> tuple[str, list[ReplicaReport]]:
        """The node's name, and a report on each of its replicas.

        Raises: Corrupted, InvalidArgument, OSError.
        """
        with self._retrying_reads():
            self._identity, self._reports = recover.examine(self._environment)
        if self._identity is None:
            raise InvalidArgument(f"{self.data} is not a data directory: it has no file 'node'")
        return self._identity.name, self._reports

    def inspect_aside(self, group: GroupId, directory: str) -> list[ReplicaReport]:
        """Consider a directory that was moved aside, instead of the node's replicas.

        Raises: InvalidArgument, OSError.
        """
        with self._retrying_reads():
            self._reports = [recover.examine_aside(self._environment, group, directory)]
        self._source = directory
        return self._reports

    def moved_aside(self) -> list[str]:
        """Return the replica directories that were moved aside: renamed and left unused, instead of deleted."""
        return manifest.moved_aside(self._disk)

    def survivor(self) -> SurvivorReport:
        """What this directory can contribute, as of the last inspection."""
        assert self._identity is not None, "call inspect first"
        return survivor(self._identity.name, self._identity.first_cluster, self._reports)

    def check(self, groups: list[GroupId], skipped: Collection[GroupId] = (), *, accepts_loss: bool = False) -> None:
        """Check that these groups can be recovered here, leaving out the `skipped` ones.

        With `accepts_loss`, their replicas may have lost messages or entries. The recovery gives those up.

        Raises: InvalidArgument.
        """
        assert self._identity is not None, "call inspect first"
        name = self._identity.name
        if self.is_rejoining():
            raise InvalidArgument(
                f"node {name!r} is already prepared to rejoin. Keep its data directory, start it "
                f"and run `{raftq_command('cluster replace', name)}`. If no other node has group 0, use "
                "--undo-rejoin and then recover the whole cluster"
            )
        recover.check(self._identity, self._reports, groups, skipped, accepts_loss=accepts_loss)

    def needed_bytes(self, groups: list[GroupId]) -> int:
        """The free disk space that the recovery of these groups takes, as of the last inspection."""
        return recover.needed_bytes(self._reports, groups)

    def check_space(self, needed_bytes: int) -> None:
        """Check that the directory's disk has this much free space. Raises: InvalidArgument."""
        try:
            recover.check_space(self._disk, needed_bytes)
        except OSError as error:
            raise InvalidArgument(f"{self.data}: {error.strerror}") from error

    def has_jumps(self) -> bool:
        """Whether the directory's feature level lets recovered groups skip the offsets of lost messages."""
        assert self._identity is not None, "call inspect first"
        return levels.JUMPS.at(self._identity.level)

    def is_rejoining(self) -> bool:
        """Whether the directory was prepared to rejoin, and still waits to be replaced."""
        assert self._identity is not None, "call inspect first"
        return rejoin.can_undo(self._disk, self._identity)

    def check_rejoin(self) -> None:
        """Check that there is another member that could adopt this node. Raises: InvalidArgument."""
        assert self._identity is not None, "call inspect first"
        has_metadata = any(not each.group and not each.obstacle for each in self._reports)
        if len(self._identity.members) == 1 and has_metadata:
            raise InvalidArgument(
                f"node {self._identity.name!r} is the only member of its cluster, so there is none "
                "to rejoin; use --group or --all"
            )

    def undo_rejoin(self, *, dry_run: bool = False) -> None:
        """Restore the identity and the replicas that a rejoin moved aside.

        Raises: Corrupted, InvalidArgument, OSError.
        """
        assert self._identity is not None, "call inspect first"
        if not self.is_rejoining():
            raise InvalidArgument(f"node {self._identity.name!r} is not waiting to rejoin")
        if not dry_run:
            rejoin.undo(self._disk)

    def decide(self, groups: list[GroupId], *, rejoins: bool = False) -> RecoveryDecision:
        """Durably record the decision to recover these groups here. `finish` carries it out.

        Pass its `positions_warning` on to the operator. With `rejoins`, the directory becomes a replacement for its own
        node.

        Raises: OSError, also if it would not fit on the disk. Then nothing was decided.
        """
        assert self._identity is not None, "call inspect first"
        return recover.decide(
            self._environment, self._identity, self._reports, groups, rejoins=rejoins, source=self._source
        )
