"""The trace of a simulator run: a rolling hash to compare runs, and an event table to read.

Rules

1. The hash covers every recorded event, in order and with its virtual time. Two runs of a seed are
   identical if and only if their hashes are equal.
2. Recording has no side effects: it draws no randomness and schedules no callback.
"""

import struct
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import xxhash

from raftq.base.env import Buffer
from raftq.base.ids import Micros

ROWS_MAX = 100_000
"""The table keeps only this many first rows."""

TIME_WIDTH = 10

_NUMBERS = struct.Struct("<qqq")


class TraceEvent(NamedTuple):
    """One row of the table; a node of "" is an event of the whole cluster, such as a network partition."""

    now: Micros
    node: str
    text: str


class Trace:
    """The record of one run."""

    def __init__(self, *, keeps_events: bool = False) -> None:
        self.events: list[TraceEvent] = []
        self.keeps_events = keeps_events
        self._hash = xxhash.xxh3_64()

    def mix(self, now: Micros, subject: int, number: int, data: Buffer = b"") -> None:
        """Add a frequent event to the hash only."""
        self._hash.update(_NUMBERS.pack(now, subject, number))
        if data:
            self._hash.update(data)

    def event(self, now: Micros, node: str, text: str) -> None:
        """Add an event to the hash and the table."""
        self._hash.update(f"{now} {node} {text}\n".encode())
        self.note(now, node, text)

    def note(self, now: Micros, node: str, text: str) -> None:
        """Add a row to the table only, so that keeping a table does not change the hash."""
        if self.keeps_events and len(self.events) < ROWS_MAX:
            self.events.append(TraceEvent(now, node, text))

    def digest(self) -> str:
        return self._hash.hexdigest()


def table(events: Sequence[TraceEvent], nodes: Sequence[str], *, width: int = 20) -> Iterator[str]:
    """Format events as lines: the time in seconds, then one column of `width` characters per node.

    Text is cut to fit its column. Cluster events, and events of other hosts, span all columns.
    """
    yield ("seconds".rjust(TIME_WIDTH) + "  " + "".join(node.ljust(width) for node in nodes)).rstrip()
    columns = {node: number for number, node in enumerate(nodes)}
    for event in events:
        seconds = f"{event.now // 1_000_000}.{event.now % 1_000_000:06}".rjust(TIME_WIDTH)
        column = columns.get(event.node)
        if column is None:
            subject = f"{event.node}: " if event.node else ""
            yield f"{seconds}  ==== {subject}{event.text} ===="
        else:
            yield f"{seconds}  {' ' * (width * column)}{event.text[: width - 1]}"
