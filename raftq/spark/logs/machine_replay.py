"""Replays one node's logs through new queue state machines, in a process of its own.

The audit `machine` starts it for each node, and compares the digests to check that replicas are deterministic.

    python -m raftq.spark.logs.machine_replay < work        (JSON in, JSON lines out)

The input lists replicas: {"group", "scan", "start", "common", "stop", "every"}, where "scan" is the
audit's own scan, pickled. Each replica is replayed from `start`. The output has its state digest at
`common` (an index that all replicas reach, or 0), at every multiple of `every` and at `stop`; or the
error that ended the replay.

Each node's process has a different hash seed, as in production. So a state machine that depends on the
order of a set reaches different states.

A compacted log is replayed from a snapshot that covers everything compacted; `starts` lists those.
"""

import json
import pickle
import sys
from collections.abc import Iterator
from typing import Any

from raftq.base.ids import Index
from raftq.broker.queue.machine import QueueMachine
from raftq.errors import Busy, Corrupted
from raftq.log.storage.offline_reader import Replica
from raftq.past import replica_directory as directories
from raftq.past.location import Location
from raftq.past.recorded_log import BEGINNING


def starts(directory: Location, replica: Replica) -> list[Index]:
    """Where the replay of a log may begin, ascending: 0 or the indexes of snapshots."""
    return [start.index for start in directories.starts(directory, replica)]


def states(directory: Location, replica: Replica, *, start: int, stop: int) -> Iterator[tuple[int, QueueMachine]]:
    """Yield the index and the state machine at `start`, one of `starts`, and after each entry. The object is reused.

    Raises: Corrupted if the log cannot be replayed up to `stop`.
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
    directory: Location, replica: Replica, *, start: int, common: int, stop: int, every: int
) -> Iterator[tuple[int, str]]:
    """Yield the index and the state's digest in hex at `common`, at `stop` and at each multiple of `every`.

    Raises: Corrupted if the log cannot be replayed up to `stop`.
    """
    for index, machine in states(directory, replica, start=start, stop=stop):
        if index and (index in {common, stop} or index % every == 0):
            yield index, machine.digest().hex()


def main() -> None:
    work: list[dict[str, Any]] = json.load(sys.stdin)
    for item in work:
        group = item["group"]
        try:
            directory, replica = pickle.loads(bytes.fromhex(item["scan"]))  # noqa: S301 - from our parent.
            bounds = {name: item[name] for name in ("start", "common", "stop", "every")}
            for index, digest in digests(directory, replica, **bounds):
                _print(group=group, index=index, digest=digest)
        except (Busy, FileNotFoundError) as error:
            _print(group=group, problem=str(error), retriable=True)
        except Exception as error:  # A state machine that raises is a finding.
            _print(group=group, problem=f"{type(error).__name__}: {error}")


def _print(**values: object) -> None:
    sys.stdout.write(json.dumps(values) + "\n")


if __name__ == "__main__":
    main()
