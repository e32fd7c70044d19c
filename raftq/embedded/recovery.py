"""`raftq cluster recover` on a directory of this machine: look, and, when told so, decide and finish.

Rule: while one of these is open the directory is locked, so no node runs on it; looking changes
nothing.
"""

import asyncio
from collections.abc import Collection
from pathlib import Path
from types import TracebackType
from typing import Self

from raftq.embedded.outside import environment_of
from raftq.env.disk import RealDisk
from raftq.errors import InvalidArgument
from raftq.ids import METADATA_GROUP, GroupId
from raftq.parsing import parse_path
from raftq.server.replicas import manifest, recover, rejoin
from raftq.server.replicas.inspection import ReplicaReport
from raftq.server.replicas.recover import Decision, whole_node
from raftq.server.replicas.survivors import Survivor, share_of, survivor

__all__ = [
    "METADATA_GROUP",
    "Decision",
    "Recovery",
    "ReplicaReport",
    "Survivor",
    "share_of",
    "whole_node",
]


class Recovery:
    """Use as a context manager.

    Raises: InvalidArgument when it is no data directory, or a process has it.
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

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._disk.unlock()

    def pending(self) -> Decision | None:
        """What was decided before and is not finished. Raises: Corrupted, OSError."""
        return recover.decided(self._environment)

    def finish(self) -> None:
        """Carry out what was decided. Once; durable on return. Raises: Corrupted, OSError."""
        asyncio.run(self._finish())

    async def _finish(self) -> None:
        recover.finish(self._environment)

    def look(self) -> tuple[str, list[ReplicaReport]]:
        """The node's name, and what it holds of each group.

        Raises: Corrupted, InvalidArgument, OSError.
        """
        self._identity, self._holdings = recover.examine(self._environment)
        if self._identity is None:
            raise InvalidArgument(f"{self.data} is not a data directory: it has no file 'node'")
        return self._identity.name, self._holdings

    def look_aside(self, group: GroupId, directory: str) -> list[ReplicaReport]:
        """Consider a directory that was moved aside, instead of the node's replicas.

        Raises: InvalidArgument, OSError.
        """
        self._holdings = [recover.examine_aside(self._environment, group, directory)]
        self._source = directory
        return self._holdings

    def moved_aside(self) -> list[str]:
        """The names of the directories that were moved aside."""
        return manifest.moved_aside(self._disk)

    def survivor(self) -> Survivor:
        """What this directory can contribute, as of `look`."""
        assert self._identity is not None, "looked at first"
        return survivor(self._identity.name, self._identity.first_cluster, self._holdings)

    def check(self, groups: list[GroupId], skipped: Collection[GroupId] = ()) -> None:
        """Whether these groups may go on from here, without those that are `skipped`.

        Raises: InvalidArgument.
        """
        assert self._identity is not None, "looked at first"
        name = self._identity.name
        if rejoin.can_undo(self._disk, self._identity):
            raise InvalidArgument(
                f"node {name!r} is already prepared to rejoin. Keep its data directory, start it "
                f"and run `raftq cluster replace {name}`. If no other node has group 0, use "
                "--undo-rejoin and then recover the whole cluster"
            )
        recover.check(self._identity, self._holdings, groups, skipped)

    def check_rejoin(self) -> None:
        """Raises: InvalidArgument if there is no other member that could adopt this node."""
        assert self._identity is not None, "looked at first"
        has_metadata = any(not held.group and not held.obstacle for held in self._holdings)
        if len(self._identity.members) == 1 and has_metadata:
            raise InvalidArgument(
                f"node {self._identity.name!r} is the only member of its cluster, so there is none "
                "to rejoin; use --group or --all"
            )

    def undo_rejoin(self, *, dry_run: bool = False) -> None:
        """Restore the identity and the replicas that a rejoin moved aside.

        Raises: Corrupted, InvalidArgument, OSError.
        """
        assert self._identity is not None, "looked at first"
        if not rejoin.can_undo(self._disk, self._identity):
            raise InvalidArgument(f"node {self._identity.name!r} is not waiting to rejoin")
        if not dry_run:
            rejoin.undo(self._disk)

    def decide(self, groups: list[GroupId], *, rejoins: bool = False) -> Decision:
        """Let them go on from here: durable on return, and to be finished.

        With `rejoins`, the directory becomes a replacement for its own node.

        Raises: OSError; then nothing was decided.
        """
        assert self._identity is not None, "looked at first"
        return recover.decide(
            self._environment,
            self._identity,
            self._holdings,
            groups,
            rejoins=rejoins,
            source=self._source,
        )
