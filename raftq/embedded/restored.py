"""Implements `raftq cluster restored`, which marks a stopped node's data as restored from a copy."""

from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from raftq.base.env.disk import RealDisk
from raftq.broker.server.replicas import floors
from raftq.broker.server.replicas.relocation import Identity
from raftq.embedded.real_environment import environment_of
from raftq.errors import InvalidArgument


def mark_restored(directories: Sequence[Path]) -> list[Identity]:
    """Store a new floor in the directory of each of a node's processes, and return their identities.

    Raises: InvalidArgument, also while a node runs; UnsupportedVersion, Corrupted, OSError.
    """
    with ExitStack() as locks:
        environments = []
        for directory in directories:
            if not (directory / "node").is_file():
                raise InvalidArgument(f"{directory} is not a node's data directory: it has no file 'node'")
            disk = RealDisk(str(directory))
            locks.callback(disk.unlock)
            disk.lock()
            environments.append(environment_of(disk))
        return floors.mark_restored(environments)
