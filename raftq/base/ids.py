"""Typed integers: ids, log positions and times.

Each kind of number that crosses a module boundary has its own type, so mypy refuses an offset where
an index is expected. At run time they are plain ints, at no cost.
"""

from collections.abc import Iterable
from typing import Final, NewType

ClusterId = NewType("ClusterId", int)
"""128-bit random identity of a cluster, generated at bootstrap."""

NodeIncarnation = NewType("NodeIncarnation", int)
"""64-bit random identity of one data directory. A wiped node is a new incarnation."""

GroupId = NewType("GroupId", int)
"""One Raft group. Group 0 is the metadata group."""

ReplicaId = NewType("ReplicaId", int)
"""A group's copy on a node. Never reused within a cluster; 0 (`NOBODY`) means none."""

Term = NewType("Term", int)
"""Raft term; 0 before the first election."""

Index = NewType("Index", int)
"""Position in a group's Raft log; the first entry has index 1, 0 means "before the log"."""

WriteSeq = NewType("WriteSeq", int)
"""Sequence number of one write to one group's storage; never repeats, unlike an index."""

QueueId = NewType("QueueId", int)
"""Identity of a queue inside the cluster. A queue recreated under its old name has a new id."""

PartitionNumber = NewType("PartitionNumber", int)
"""Number of a partition inside its queue, from 0."""

Offset = NewType("Offset", int)
"""Position of a message in a partition, from 0, gapless."""

ProducerId = NewType("ProducerId", int)
"""Identity of an idempotent producer; 0 means "not idempotent"."""

SessionId = NewType("SessionId", int)
"""A client's session in one group, derived from the log position of the command that opened it."""

Micros = NewType("Micros", int)
"""A duration or a log time in whole microseconds. Log time counts from the Unix epoch."""

METADATA_GROUP = GroupId(0)
NOBODY = ReplicaId(0)
NEVER = Micros(1 << 62)
"""A deadline that never expires."""

RECOVERY_TERMS = 1 << 20
"""A forced recovery raises its group's term by this much, and session ids follow the term."""

GENERATION_TERMS = 1 << 26
GENERATION_EPOCHS = 1 << 20
GENERATION_OFFSETS = 10**12
"""A group without a surviving replica is restarted empty, in its next generation. Clients still hold numbers
from the lost log, so terms, producer epochs and offsets start at the generation times these."""

KEPT_RUN = 1 << 62
"""As a standby queue's fencing token (`run`), this marks one that has messages which its primary has lost.

It is higher than any real token, so no mirror process can write to that standby again.
"""

MAX_GENERATION = 2_000
"""Keeps epochs within 31 bits, and offsets exact as JSON numbers."""


DEFAULT_SUBSCRIPTION: Final = "default"
"""The subscription that a call means if it names none."""


def ranges_of_offsets(offsets: Iterable[int]) -> list[tuple[int, int]]:
    """Return the fewest (start, stop) pairs that cover exactly these offsets, ascending. Offsets may repeat."""
    members = set(offsets)
    starts = sorted(offset for offset in members if offset - 1 not in members)
    stops = sorted(offset + 1 for offset in members if offset + 1 not in members)
    return list(zip(starts, stops, strict=True))
