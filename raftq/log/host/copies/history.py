"""Pure functions on a data directory's history, by which `guard.py` recognizes an outdated copy.

A directory's *generation* is a counter that rises at every start, and as its logs are written. The history
has the last generation of each recent *run*, oldest first. A run is one process, with a random id.
Counting starts would not do: a copy that restarts often enough would overtake its original.
"""

from typing import Final

from raftq.base.wire.handshake import RUNS_MAX, DirectoryGeneration

History = tuple[DirectoryGeneration, ...]

EMPTY: Final[History] = ()


def advanced(history: History, run: int) -> History:
    """The history after the next generation, which belongs to `run`."""
    number = history[-1].number + 1 if history else 1
    earlier = history[:-1] if history and history[-1].run == run else history
    return (*earlier, DirectoryGeneration(run, number))[-RUNS_MAX:]


def includes(history: History, seen: DirectoryGeneration | None) -> bool:
    """Whether the directory has everything that it had when a peer saw it at `seen`."""
    if seen is None:
        return True
    for each in history:
        if each.run == seen.run:
            return each.number >= seen.number
    # The peer was away for more runs than a history holds.
    return len(history) == RUNS_MAX and seen.number < history[0].number
