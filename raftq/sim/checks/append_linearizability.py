"""Checks in the simulator that conditional appends, their conflicts, and reads by key are linearizable.

The committed log gives the order of all writes, so no search is needed, and a write whose outcome
its client never learns is checked like any other. Every body is unique. A key's version is its newest offset.

Rules

1. A write is stored whole, at most once, and only where its conditions hold.
2. A refused write is never stored, neither before nor after the refusal.
3. A conflict or a key read shows the partition as it was at one instant during the call. A read
   may also leave out what is trimmed later in the call.

Hash collisions between keys are not simulated.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from raftq.sim.checks.replicated_log import ViolationError

LogPartition = tuple[str, int]
"""The name of a log (a queue that retains its messages), and one of its partitions."""

Versions = Mapping[bytes, int | None]


class Record(NamedTuple):
    """A committed message. A dropped duplicate takes an offset, but has no key."""

    place: LogPartition
    offset: int
    key: bytes | None
    body: bytes


class Append(NamedTuple):
    """The arguments of an append, or of a plain send."""

    place: LogPartition
    bodies: Sequence[bytes]
    keys: Sequence[bytes | None]
    expected_offset: int | None = None
    expected_versions: Versions | None = None


class KeyRead(NamedTuple):
    """The arguments of a key read."""

    place: LogPartition
    key: bytes
    after: int | None = None
    limit: int | None = None
    reverse: bool = False


@dataclass(eq=False, slots=True)
class Write:
    """One call: appends to different logs, and the job that their transaction acknowledges."""

    appends: Sequence[Append]
    job: bytes | None
    ends: dict[LogPartition, int]
    """The next offsets when the call began."""
    offsets: list[int] = field(default_factory=list)
    refusal: str = ""


@dataclass(slots=True)
class PartitionLog:
    """All messages that a partition has ever had."""

    records: list[Record] = field(default_factory=list)
    start: int = 0
    """The highest trim that a client knows to have happened."""
    trims: set[int] = field(default_factory=lambda: {0})
    """The offsets of all trims that may have happened."""

    @property
    def end(self) -> int:
        return len(self.records)

    def version(self, key: bytes, end: int) -> int | None:
        return next((at for at in reversed(range(end)) if self.records[at].key == key), None)

    def versions(self, append: Append, end: int) -> Versions:
        return {key: self.version(key, end) for key in append.expected_versions or ()}

    def allows(self, append: Append, end: int) -> bool:
        has_versions = self.versions(append, end) == (append.expected_versions or {})
        return has_versions and append.expected_offset in {None, end}

    def select(self, read: KeyRead, start: int, end: int) -> list[Record]:
        if read.after is not None and read.reverse:
            end = min(end, read.after)
        elif read.after is not None:
            start = max(start, read.after + 1)
        found = [each for each in self.records[start:end] if each.key == read.key]
        return (found[::-1] if read.reverse else found)[: read.limit]


class LogHistory:
    """Checks each call and commit as it is reported. Its methods raise ViolationError."""

    def __init__(self) -> None:
        self.logs: defaultdict[LogPartition, PartitionLog] = defaultdict(PartitionLog)
        self.done_jobs: set[bytes] = set()
        self._writes: dict[bytes, Write] = {}

    def begin(self, *appends: Append, job: bytes | None = None) -> Write:
        write = Write(appends, job, {each.place: self.logs[each.place].end for each in appends})
        self._writes |= {body: write for each in appends for body in each.bodies}
        return write

    def committed(self, records: Iterable[Record]) -> None:
        """Record and check the messages of one log entry."""
        by_write: defaultdict[Write, list[Record]] = defaultdict(list)
        for record in records:
            by_write[self._writes[record.body]].append(record)
        for write, own in by_write.items():
            self._check_write(write)
            self._store(write, own)

    def _check_write(self, write: Write) -> None:
        if write.offsets or write.job in self.done_jobs:
            raise ViolationError(f"stored twice: {write}")
        if write.refusal:
            raise ViolationError(f"stored after its refusal: {write}")
        for append in write.appends:
            log = self.logs[append.place]
            if not log.allows(append, log.end):
                raise ViolationError(
                    f"lost update: {append} is stored at offset {log.end}, "
                    f"where the versions are {log.versions(append, log.end)}"
                )

    def _store(self, write: Write, records: Sequence[Record]) -> None:
        for append in write.appends:
            log = self.logs[append.place]
            own = [each for each in records if each.place == append.place]
            if [(each.offset, each.body) for each in own] != [*enumerate(append.bodies, log.end)]:
                raise ViolationError(f"{append} is not stored whole at offset {log.end}: {own}")
            log.records += own
            write.offsets += [each.offset for each in own]
        if write.job is not None:
            self.done_jobs.add(write.job)

    def acknowledged(self, write: Write, offsets: list[int]) -> None:
        if offsets != write.offsets:
            raise ViolationError(f"wrong receipts {offsets} for {write}")

    def refused(self, write: Write, error: str) -> None:
        write.refusal = error
        if write.offsets:
            raise ViolationError(f"refused although it is stored: {write}")

    def conflict(self, write: Write, place: LogPartition, next_offset: int, versions: Versions) -> None:
        log = self.logs[place]
        is_true = not write.offsets and any(
            write.ends[place] <= next_offset <= log.end
            and versions == log.versions(append, next_offset)
            and not log.allows(append, next_offset)
            for append in write.appends
            if append.place == place
        )
        if not is_true:
            raise ViolationError(
                f"false conflict at offset {next_offset} of {place}, with {versions}: {write}; "
                f"the next offset is {log.end} now"
            )
        self.refused(write, "Conflict")

    def extent(self, place: LogPartition) -> range:
        return range(self.logs[place].start, self.logs[place].end)

    def read(self, read: KeyRead, began: range, found: list[Record], version: int | None) -> None:
        """Check the result of a key read. `began` is the partition's `extent` when the call began."""
        log = self.logs[read.place]
        ends = [at for at in range(began.stop, log.end + 1) if log.version(read.key, at) == version]
        for start in sorted(log.trims):
            if ends and start >= began.start and log.select(read, start, ends[0]) == found:
                log.start = max(log.start, start)
                return
        offsets = [each.offset for each in log.records if each.key == read.key]
        raise ViolationError(
            f"wrong read: {read} returned offsets {[each.offset for each in found]} and version "
            f"{version}; the key has {offsets}, and the log had {began} when the call began"
        )
