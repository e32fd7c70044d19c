"""Defines `Recording`, the input of `raftq export` and `raftq replay`, whichever source it was opened from.

A recording has queues, and input splits: sets of partitions that one Spark task reads in order. `recording_sources`
opens one. A task reads through a `RecordingCursor`, which gives each message once and notices missing offsets.

The view (`raftq.spark.view`) is applied to its blocks so that each offset stays accounted for.
A message that is left out is no gap: an export lists its offset, as it does for one that `keep_last` has removed.
One of unknown kind is a gap, because it may have been delivered.
"""

from collections.abc import AsyncGenerator, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, aclosing, contextmanager, nullcontext
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple, Protocol

import pyarrow as pa

from raftq.base.limits import OFFSET_MAX
from raftq.base.security.permissions import SYSTEM_QUEUES
from raftq.client.partitions import PartitionClient, Stretch
from raftq.client.reading.absent_offsets import NO_OFFSETS, NOTHING_ABSENT, AbsentOffsets, OffsetSet, united
from raftq.client.transport.router_cache import QueueInfo
from raftq.errors import ConnectionFailed, OffsetOutOfRange, QueueNotFound, RaftqError
from raftq.spark.cluster_connection import Connection
from raftq.spark.pipeline import blocks
from raftq.spark.pipeline.recordings.unfiltered import Unfiltered
from raftq.spark.view.cluster_view import ClusterView
from raftq.spark.view.message_kinds import ALL_MESSAGES, Kind, PartitionKinds

QueuePartition = tuple[str, int]
Window = dict[QueuePartition, list[pa.RecordBatch]]
"""What the partitions of a split received during one period of time."""

GAP_ADVICE: Final = "use --allow-gaps to continue without them"


Failures = dict[str, RaftqError]
"""The first error of each queue."""


def with_left_out(absent: AbsentOffsets, kinds: PartitionKinds) -> AbsentOffsets:
    """Add the offsets that the kinds list as given to no consumer. `absent` already has the skipped ones."""
    removed = absent.removed
    for kind in (Kind.DUPLICATE, Kind.CANCELLED, Kind.ERASED, Kind.REMOVED):
        removed |= kinds.offsets(kind)
    return replace(absent, removed=removed)


def known_parts(block: pa.RecordBatch, kinds: PartitionKinds, *, is_filtered: bool) -> Iterator[pa.RecordBatch]:
    """Yield the parts of a block that are committed, and with `is_filtered` also of a known kind."""
    offsets = blocks.offsets_of(block)
    committed = range(offsets.start, min(offsets.stop, OFFSET_MAX if kinds.end is None else kinds.end))
    unknown = kinds.offsets(Kind.UNKNOWN) if is_filtered else NO_OFFSETS
    for part in unknown.around(committed):
        yield block if part == offsets else blocks.trim(block, part)


def hidden_by_content(block: pa.RecordBatch, kinds: PartitionKinds) -> OffsetSet:
    """The offsets that are left out although the kinds may not list them, as those of an erased key in an archive."""
    if not kinds.columns:
        return NO_OFFSETS
    return united((offset, offset + 1) for offset in block["offset"].to_numpy()[~kinds.is_shown(block)].tolist())


class LivePartition(NamedTuple):
    """A partition, with its retained offsets (`held`) and the `absent` ones when the recording was opened.

    The offsets to read are fixed when the recording is opened. If keys can have been overwritten since, as with
    `keep_last`, their values are beyond that end. A read then goes on with a catch-up
    (`client/reading/partition_reader.py`). Otherwise a busy key would be in no export at all. A stretch is one fetched
    range of offsets, with its batches.
    """

    queue: QueueInfo
    partition: int
    held: range
    absent: AbsentOffsets

    @property
    def key(self) -> tuple[str, int]:
        return self.queue.name, self.partition

    @property
    def offsets(self) -> dict[tuple[str, int], range]:
        return {self.key: self.held}

    @property
    def weight(self) -> int:
        return self.absent.jumps.messages_between(self.held.start, self.held.stop)

    async def read(
        self,
        client: PartitionClient | None,
        resume: Mapping[tuple[str, int], int],
        removed_since: list[tuple[int, int]] | None = None,
    ) -> AsyncGenerator[dict[tuple[str, int], list[pa.RecordBatch]]]:
        """Yield the messages. `removed_since` gets the further ranges that are left out, and are no gap."""
        assert client is not None
        start = resume.get(self.key, self.held.start)
        stretches = self._stretches(client, start, [] if removed_since is None else removed_since)
        async with aclosing(stretches):
            async for stretch in stretches:
                for block in blocks.dense_blocks(stretch):
                    yield {self.key: [block]}

    async def _stretches(
        self, client: PartitionClient, start: int, removed_since: list[tuple[int, int]]
    ) -> AsyncGenerator[Stretch]:
        planned = client.stretches(self.queue, self.partition, range(start, self.held.stop))
        async with aclosing(planned):
            async for stretch in planned:
                _add_removed(removed_since, stretch, but_not=self.absent.removed)
                yield stretch
        # With `keep_last`, the superseded offsets may have expired, or a failed task may have passed them.
        if not (removed_since or self.queue.config.get("keep_last")):
            return
        # The recording's kinds do not cover these messages.
        view = ClusterView(client.reads(self.queue), self.partition)
        rest = await client.catch_up(self.queue, self.partition, max(start, self.held.stop), narrow=view.narrow)
        async with aclosing(rest):
            async for fetched in rest:
                stretch = fetched._replace(removed=fetched.removed | view.kinds.left_out.overlapping(fetched.offsets))
                _add_removed(removed_since, stretch, but_not=view.kinds.offsets(Kind.UNKNOWN))
                yield stretch


def _add_removed(ranges: list[tuple[int, int]], stretch: Stretch, *, but_not: OffsetSet) -> None:
    """Append the removed offsets of a stretch to ranges that ascend and do not touch."""
    added = [
        removed
        for part in but_not.around(stretch.offsets)
        for removed in stretch.removed.covered(part.start, part.stop)
    ]
    ranges[-1:] = united(ranges[-1:] + added).ranges


@contextmanager
def isolated(name: str, failures: Failures | None) -> Iterator[None]:
    """Record a queue's error in `failures`, if given. A lost connection concerns all queues."""
    try:
        yield
    except RaftqError as error:
        if failures is None or isinstance(error, ConnectionFailed):
            raise
        failures.setdefault(name, error)


class RecordedQueue(NamedTuple):
    """A queue of a recording. `id` names the cluster and the queue; `config` is as the metadata stores it.

    `absent` has, by partition, the offsets that readers leave out. They are not missing if a split lacks them,
    and not read if it has them: an old value may be stored for longer than a newer one of its key.
    """

    id: str
    partitions: int
    config: dict[str, Any]
    absent: Mapping[int, AbsentOffsets] = {}
    kinds: Mapping[int, PartitionKinds] = {}
    """By partition, what each stored message is."""
    unfiltered: Unfiltered | None = None
    """What an earlier release has exported, which `kinds` does not cover."""


class InputSplit(Protocol):
    """Partitions that are stored together and therefore read together. It is picklable."""

    @property
    def offsets(self) -> Mapping[QueuePartition, range | None]:
        """What each partition should hold; None if only reading can tell."""

    @property
    def weight(self) -> int:
        """Its size, relative to the other splits of the recording."""

    def read(self, client: PartitionClient | None, resume: Mapping[QueuePartition, int], /) -> AsyncGenerator[Window]:
        """Its messages. Those before the offsets in `resume` may be left out."""


@dataclass(frozen=True)
class Recording:
    """Queues and the splits with their messages. `name` has no secret. `connection` is set for a live cluster."""

    name: str
    queues: dict[str, RecordedQueue]
    splits: Sequence[InputSplit]
    connection: Connection | None = None
    allow_gaps: bool = False
    is_ordered: bool = True
    """False if the splits are a log archive's intervals. A partition is then in many, so no cursor is used."""
    gaps: Sequence[str] = ()
    """What a recording of logs lacks: an archive's gaps, if they are allowed, and other queues of the same names."""
    undecided: Sequence[str] = ()
    """The queues whose newest messages only a missing data directory could show to be committed."""
    has_deliveries: bool = True
    """Whether its source also records what consumers did, as a log does and a copy of messages does not."""
    is_secured: bool = False
    """Whether it is known to be from a cluster with users."""
    is_filtered: bool = False
    """Whether a read leaves out what consumers were not given; see `filtered`."""
    starts_retained: bool = False
    """Whether a read of files leaves out what a trim or retention has removed, as a read of the cluster does."""

    def filtered(self) -> "Recording":
        """The recording without duplicates, and without cancelled, erased and uncommitted messages.

        Raises: OffsetOutOfRange if that could leave out confirmed messages, and gaps are not allowed.
        """
        doubts = [
            f"{self.name} cannot show whether the newest messages of queue {name!r} were committed"
            for name in self.undecided
        ]
        if doubts and not self.allow_gaps:
            raise OffsetOutOfRange(f"{doubts[0]}; give the data directories of all nodes, or {GAP_ADVICE}")
        queues = {}
        for name, queue in self.queues.items():
            more = {n: with_left_out(self.absent_in((name, n)), kinds) for n, kinds in queue.kinds.items()}
            queues[name] = queue._replace(absent={**queue.absent, **more})
        return replace(self, queues=queues, gaps=[*self.gaps, *doubts], undecided=(), is_filtered=True)

    @property
    def messages(self) -> int | None:
        """How many there should be, if that is known before reading."""
        messages = 0
        for split in self.splits:
            for key, offsets in split.offsets.items():
                if offsets is None:
                    return None
                messages += sum(map(len, self.absent_in(key).around(offsets)))
        return messages

    def absent_in(self, key: QueuePartition) -> AbsentOffsets:
        name, partition = key
        queue = self.queues.get(name)
        return queue.absent.get(partition, NOTHING_ABSENT) if queue else NOTHING_ABSENT

    def kinds_in(self, key: QueuePartition) -> PartitionKinds:
        name, partition = key
        queue = self.queues.get(name)
        return queue.kinds.get(partition, ALL_MESSAGES) if queue else ALL_MESSAGES

    def split(self, tasks: int) -> "list[Recording]":
        """At most `tasks` parts of similar weight."""
        parts: list[list[InputSplit]] = [[] for _ in range(min(tasks, len(self.splits)))]
        weights = [0] * len(parts)
        for split in sorted(self.splits, key=lambda each: -each.weight):
            lightest = weights.index(min(weights))
            parts[lightest].append(split)
            weights[lightest] += split.weight + 1
        return [replace(self, splits=splits) for splits in parts]

    def client(self) -> AbstractAsyncContextManager[PartitionClient | None]:
        return nullcontext() if self.connection is None else self.connection.client()


class RecordingCursor:
    """Reads splits of a recording and accounts for every offset.

    A partition starts at its first retained message, or at its offset in `resume`. Offsets that are
    missing after that raise OffsetOutOfRange, unless the recording allows gaps. In a live cluster
    the first retained message is the first one that a read returns, since retention goes on.
    With `failures`, an error ends only its own queue. Holes below a partition's offset in `complete_from` are no error.
    Offsets that a standby queue's promotion skipped are neither read nor missing.
    Those that `keep_last` or `delete_key` removed are not missing, even if that was after the opening.
    """

    def __init__(
        self,
        recording: Recording,
        client: PartitionClient | None,
        resume: Mapping[QueuePartition, int] | None = None,
        failures: Failures | None = None,
        *,
        complete_from: Mapping[QueuePartition, int] | None = None,
    ) -> None:
        self._failures = failures
        self._complete_from = complete_from or {}
        self.positions = dict(resume or {})
        self._resumed = frozenset(self.positions)
        self.skipped = 0
        """Offsets that the recording no longer has, before its start or in gaps."""
        self.overtaken: set[QueuePartition] = set()
        """Partitions of a live cluster that lost messages after the recording was opened."""
        self.removed_since: dict[QueuePartition, list[tuple[int, int]]] = {}
        """The ranges that were left out because they were removed after the recording was opened."""
        self.hidden: dict[QueuePartition, list[tuple[int, int]]] = {}
        """The ranges that were left out for their content; see `hidden_by_content`."""
        self._opened: dict[QueuePartition, range] = {}
        self._allow_gaps = recording.allow_gaps
        self._absent_in = recording.absent_in
        self._recorded_kinds_in = recording.kinds_in
        self._is_filtered = recording.is_filtered
        self._starts_retained = recording.starts_retained
        self._is_live = recording.connection is not None
        self._client = client

    async def read(self, split: InputSplit) -> AsyncGenerator[Window]:
        known = {key: offsets for key, offsets in split.offsets.items() if offsets is not None}
        self._opened |= known
        for key, offsets in known.items():
            if key in self.positions or not self._is_live:
                self._advance(key, max(offsets.start, self._first_wanted(key)))
        names = {name for name, _ in split.offsets}
        if all(map(self._has_failed, names)):
            return
        with isolated(min(names), self._failures if len(names) == 1 else None):
            async with aclosing(self._windows(split)) as windows:
                async for window in windows:
                    yield {key: list(self._unread(key, found)) for key, found in window.items()}
        for key, offsets in known.items():
            self._advance(key, offsets.stop)
        # Files do not tell their end. A cursor that stayed before a hole would make the next read fail on it.
        for key in split.offsets:
            if key not in known and key in self.positions and key in self._complete_from:
                self._advance(key, self._complete_from[key])

    def _windows(self, split: InputSplit) -> AsyncGenerator[Window]:
        resume = {key: at for key, at in self.positions.items() if key in self._resumed}
        if isinstance(split, LivePartition):
            return split.read(self._client, resume, self.removed_since.setdefault(split.key, []))
        return split.read(self._client, resume)

    def _removed_since(self, key: QueuePartition) -> OffsetSet:
        return OffsetSet(self.removed_since.get(key, ()))

    def _missing(self, key: QueuePartition, passed: range) -> list[range]:
        """The parts of offsets without messages that were neither absent at the opening nor removed since."""
        expected = list(self._absent_in(key).around(passed))
        for left_out in (self._removed_since(key), OffsetSet(self.hidden.get(key, ()))):
            expected = [gap for part in expected for gap in left_out.around(part)]
        return expected

    def count_skipped(self, key: QueuePartition, passed: range) -> None:
        """Count the missing ones among offsets that a failed attempt has passed over."""
        self.skipped += sum(map(len, self._missing(key, passed)))

    def is_removed(self, key: QueuePartition, offsets: range) -> bool:
        """Whether these offsets, which precede the last window's, were left out on purpose."""
        is_only_skipped = not any(self._absent_in(key).skipped.around(offsets))
        return not is_only_skipped and not self._missing(key, offsets)

    def _has_failed(self, name: str) -> bool:
        return name in (self._failures or ())

    def _unread(self, key: QueuePartition, found: list[pa.RecordBatch]) -> Iterable[pa.RecordBatch]:
        for block in self._readable(key, found):
            offsets = blocks.offsets_of(block)
            self._advance(key, offsets.start)
            if not self._has_failed(key[0]) and offsets.stop > self.positions[key]:
                hidden = self._hide(key, blocks.trim(block, unread := range(self.positions[key], offsets.stop)))
                for present in self._absent_in(key).around(unread):
                    for part in hidden.around(present):
                        yield block[part.start - offsets.start : part.stop - offsets.start]
                self.positions[key] = offsets.stop

    def kinds_in(self, key: QueuePartition) -> PartitionKinds:
        kinds = self._recorded_kinds_in(key)
        # A cluster serves only committed messages, and a catch-up reads beyond the end that it had.
        return replace(kinds, end=None) if self._is_live else kinds

    def _first_wanted(self, key: QueuePartition) -> int:
        if key in self._resumed:
            return 0
        return self._recorded_kinds_in(key).retained_from if self._starts_retained else 0

    def _readable(self, key: QueuePartition, found: list[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        """Drop the messages that are uncommitted or of unknown kind, and those before the start."""
        kinds = self.kinds_in(key)
        for stored in found:
            for block in known_parts(stored, kinds, is_filtered=self._is_filtered):
                early = max(self._first_wanted(key) - blocks.offsets_of(block).start, 0)
                if early < len(block):
                    yield kinds.with_queue_delay(block[early:])

    def _hide(self, key: QueuePartition, block: pa.RecordBatch) -> OffsetSet:
        hidden = hidden_by_content(block, self.kinds_in(key)) if self._is_filtered else OffsetSet()
        if hidden:
            ranges = self.hidden.setdefault(key, [])
            ranges[-1:] = united([*ranges[-1:], *hidden.ranges]).ranges
        return hidden

    def _gaps(self, key: QueuePartition, offset: int) -> list[range]:
        """What is missing if the next message has this offset."""
        return self._missing(key, range(self.positions.get(key, 0), offset))

    def _is_loss(self, key: QueuePartition, gap: range) -> bool:
        complete = self._complete_from.get(key)
        if complete is None:
            return True
        # In a live cluster, retention extends the last hole until the read has passed it.
        return gap.start > complete if self._is_live else gap.stop > complete

    def _advance(self, key: QueuePartition, offset: int) -> None:
        gaps = self._gaps(key, offset)
        losses = [gap for gap in gaps if self._is_loss(key, gap)]
        if losses and key in self.positions and not self._allow_gaps:
            with isolated(key[0], self._failures):
                raise blocks.missing(*key, losses[0], GAP_ADVICE)
        if self._has_failed(key[0]):
            return
        if gaps and self._is_live and gaps[-1].stop > self._opened[key].start:
            self.overtaken.add(key)
        if key not in self.overtaken and self._removed_since(key).overlapping(range(offset)):
            self.overtaken.add(key)
        self.skipped += sum(map(len, gaps))
        self.positions[key] = max(self.positions.get(key, 0), offset)


def select(available: Iterable[str], wanted: Sequence[str], where: str) -> list[str]:
    """The wanted queues, or all but the system queues. Raises: QueueNotFound."""
    names = sorted(available)
    for name in wanted:
        if name not in names:
            others = ", ".join(names[:20]) or "none"
            raise QueueNotFound(f"{where} has no queue named {name!r}; its queues are: {others}")
    return sorted(set(wanted)) or [name for name in names if name not in SYSTEM_QUEUES]
