"""Replays one node's logs through fresh queue machines, in a process of its own.

    python -m raftq.spark.logs.machine_replay < work        (JSON in, JSON lines out)

The work names replicas: {"group", "directory", "start", "common", "stop", "every"}. Each is replayed
from `start`; the machine's digest is told at `common`, where all others come by (0: nowhere), at every
multiple of `every` and at `stop`, or the problem that ended the replay. Nodes are replayed in processes with different hash seeds, as they are in production: a machine that depends
on the order of a set or of hashes comes to another state in one of them.

A log that has let go of its beginning, or of bodies, is replayed from a snapshot behind all that:
`starts` says from which. In place of "directory", an audit passes "scan": its own scan, pickled.
"""

import json
import pickle
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

from raftq.errors import Busy, Corrupted
from raftq.ids import Index
from raftq.past import directory as directories
from raftq.past.location import Location, list_names, open_file
from raftq.past.record import BEGINNING
from raftq.queue.machine import QueueMachine
from raftq.storage.reader import Replica, read_replica


def starts(directory: Location, replica: Replica) -> list[Index]:
    """Where the replay of a log may begin, ascending: 0 or the indexes of snapshots."""
    return [start.index for start in directories.starts(directory, replica)]


def states(
    directory: Location, replica: Replica, *, start: int, stop: int
) -> Iterator[tuple[int, QueueMachine]]:
    """(index, machine) at `start`, one of `starts`, and behind each entry; always the same machine.

    Raises: Corrupted when the log cannot be replayed so far.
    """
    metas = [snapshot.meta for snapshot in replica.snapshots if snapshot.index == start]
    begun = directories.start_of(metas[0]) if metas and metas[0] else BEGINNING
    replay = directories.begin(directory, replica, QueueMachine(), begun)
    yield start, replay.machine
    for entry in directories.entries(directory, replica, begun):
        if replay.index >= stop:
            return
        replay.apply(entry)
        yield replay.index, replay.machine
    if replay.index < stop:
        raise Corrupted(f"the log ends at {replay.index}")


def digests(
    directory: Location,
    replica: Replica | None = None,
    *,
    start: int,
    common: int,
    stop: int,
    every: int,
) -> Iterator[tuple[int, str]]:
    """(index, digest in hex) of a replica's machine, as it was at these indexes.

    Raises: Corrupted when the log cannot be replayed so far.
    """
    replica = replica or read_replica(list_names(directory), partial(open_file, directory))
    for index, machine in states(directory, replica, start=start, stop=stop):
        if index and (index in {common, stop} or index % every == 0):
            yield index, machine.digest().hex()


def main() -> None:
    work: list[dict[str, Any]] = json.load(sys.stdin)
    for item in work:
        group = item["group"]
        try:
            if "scan" in item:
                directory, replica = pickle.loads(bytes.fromhex(item["scan"]))  # noqa: S301 - from our parent.
            else:
                directory, replica = Path(item["directory"]), None
            bounds = {name: item[name] for name in ("start", "common", "stop", "every")}
            found = digests(directory, replica, **bounds)
            for index, digest in found:
                _tell(group=group, index=index, digest=digest)
        except (Busy, FileNotFoundError) as error:
            _tell(group=group, problem=str(error), retriable=True)
        except Exception as error:  # A machine that raises is what is looked for.
            _tell(group=group, problem=f"{type(error).__name__}: {error}")


def _tell(**values: object) -> None:
    sys.stdout.write(json.dumps(values) + "\n")


if __name__ == "__main__":
    main()
