"""The clients of `raftq demo`: a producer that sends files as messages, and consumers that reassemble them.

Each line is a message: the key is the file's name, a header holds the line number, and the body
includes the line ending. A last message per file, the manifest, holds its size and checksum.
A very long line is split, and its chunks count as lines.

The producer and the consumers keep separate records of the messages that they have seen, as an 8-byte digest per
partition and offset. Comparing them reveals lost and altered messages. A message not acknowledged in time is
redelivered with a higher `delivery_count`, which is allowed. A second delivery with a count of 1 is a duplicate, and
fails the demo.
"""

import asyncio
import hashlib
import json
import os
import sysconfig
import time
from array import array
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any, Final, NamedTuple

from xxhash import xxh3_64_intdigest

from raftq.client.client import AsyncClient
from raftq.client.message import Message
from raftq.client.producing.producer import Producer
from raftq.client.producing.receipts import Receipt
from raftq.embedded.ledger_file import NO_GROUP, LedgerRow, digest_of
from raftq.errors import InvalidArgument, RaftqError, StaleReceipt

LINE_HEADER: Final = "line"
MANIFEST_HEADER: Final = "manifest"
LINE_BYTES_MAX: Final = 256 * 1024

_line_headers: Final[list[dict[str, Any]]] = []

NOTHING = 0

CHUNK_MESSAGES: Final = 2_000
CHUNKS_IN_FLIGHT: Final = 12
"""Enough to keep every partition busy, and few enough that acknowledgements arrive every few ms."""

PRODUCER_NAME: Final = "raftq-demo"

RECEIVE_MESSAGES: Final = 1_000
"""Handling this many takes about 10 ms, so other tasks on the loop do not wait long."""

WAIT_SECONDS: Final = 1.0


class SourceFile(NamedTuple):
    """One file of the input. `name` is its path below the input, as bytes."""

    name: bytes
    path: Path


class FileManifest(NamedTuple):
    """The size and checksum that a rebuilt file must have."""

    name: bytes
    lines: int
    size: int
    sha256: str

    def encode(self) -> bytes:
        fields = {"path": os.fsdecode(self.name), "lines": self.lines}
        return json.dumps(fields | {"size": self.size, "sha256": self.sha256}).encode("ascii")


def decode_manifest(body: bytes) -> FileManifest:
    fields = json.loads(body)
    return FileManifest(os.fsencode(fields["path"]), fields["lines"], fields["size"], fields["sha256"])


def find_files(given: Path | None) -> list[SourceFile]:
    """The files at `given`, or else those of Python's standard library, sorted.

    Raises: InvalidArgument.
    """
    if given is None:
        root = Path(sysconfig.get_path("stdlib"))
        paths = [p for p in root.rglob("*.py") if "site-packages" not in p.relative_to(root).parts]
    elif given.is_file():
        root, paths = given.parent, [given]
    elif given.is_dir():
        root, paths = given, list(given.rglob("*"))
    else:
        raise InvalidArgument(f"--input {given}: there is no such file or directory")
    files = [SourceFile(os.fsencode(path.relative_to(root).as_posix()), path) for path in paths if path.is_file()]
    if not files:
        raise InvalidArgument(f"--input {root}: there are no files")
    return sorted(files)


def split_lines(content: bytes) -> list[bytes]:
    """Split into lines that keep their endings, so that joining them restores the content."""
    lines = content.splitlines(keepends=True)
    if max(map(len, lines), default=0) <= LINE_BYTES_MAX:
        return lines
    return [line[start : start + LINE_BYTES_MAX] for line in lines for start in range(0, len(line), LINE_BYTES_MAX)]


def line_headers(count: int) -> list[dict[str, Any]]:
    """The headers of lines 1 to `count`. All files share these objects."""
    known = _line_headers
    known.extend({LINE_HEADER: number} for number in range(len(known) + 1, count + 1))
    return known[:count]


class MessageChunk(NamedTuple):
    """Messages that are sent by one call, and the manifests among them."""

    bodies: list[bytes]
    keys: list[bytes]
    headers: list[dict[str, Any]]
    manifests: list[FileManifest]


def chunks(files: list[SourceFile], messages: int) -> Iterator[MessageChunk]:
    """Yield the messages of all files in order, in chunks of `messages`.

    Raises: OSError.
    """
    chunk = MessageChunk([], [], [], [])
    for file in files:
        content = file.path.read_bytes()
        lines = split_lines(content)
        manifest = FileManifest(file.name, len(lines), len(content), hashlib.sha256(content).hexdigest())
        headers = line_headers(len(lines))
        start = 0
        while start < len(lines):
            stop = min(len(lines), start + messages - len(chunk.bodies))
            chunk.bodies.extend(lines[start:stop])
            chunk.headers.extend(headers[start:stop])
            chunk.keys.extend([file.name] * (stop - start))
            start = stop
            if len(chunk.bodies) == messages:
                yield chunk
                chunk = MessageChunk([], [], [], [])
        chunk.bodies.append(manifest.encode())
        chunk.headers.append({MANIFEST_HEADER: True})
        chunk.keys.append(file.name)
        chunk.manifests.append(manifest)
        if len(chunk.bodies) == messages:
            yield chunk
            chunk = MessageChunk([], [], [], [])
    if chunk.bodies:
        yield chunk


def count_messages(files: list[SourceFile]) -> int:
    """Estimate the number of messages, for the progress bar and the halfway point."""
    return sum(file.path.read_bytes().count(b"\n") + 1 for file in files)


def digest(body: bytes) -> int:
    """A body's digest. It is never NOTHING, which marks a message that was not seen."""
    return xxh3_64_intdigest(body) or 1


class SeenMessages:
    """Digests by partition and offset."""

    def __init__(self) -> None:
        self.count = 0
        """The number of distinct messages."""
        self.contradictions = 0
        """Messages that were seen twice with different bodies."""
        self._digests: dict[int, array[int]] = {}

    def note(self, partition: int, offset: int, seen: int) -> bool:
        """Record a message. Returns whether it was new."""
        digests = self._digests.setdefault(partition, array("Q"))
        if offset >= len(digests):
            digests.frombytes(bytes(8 * (offset + 1 - len(digests))))
        known = digests[offset]
        if known == NOTHING:
            digests[offset] = seen
            self.count += 1
            return True
        if known != seen:
            self.contradictions += 1
        return False

    def at(self, partition: int, offset: int) -> int:
        digests = self._digests.get(partition, ())
        return digests[offset] if offset < len(digests) else NOTHING

    def partitions(self) -> dict[int, int]:
        """Each partition's highest offset, plus one."""
        return {partition: len(digests) for partition, digests in self._digests.items()}

    def missing_in(self, other: "SeenMessages") -> Iterator[tuple[int, int]]:
        """The partition and offset of each message that `other` lacks, or has with another body."""
        for partition, digests in sorted(self._digests.items()):
            for offset, seen in enumerate(digests):
                if seen != NOTHING and other.at(partition, offset) != seen:
                    yield partition, offset


class DemoPublisher:
    """Publishes the input. Its attributes can be read while it runs.

    A chunk's messages go to several partitions. Each run of consecutive offsets in one partition and
    one log entry becomes a row of the ledger: the record of acknowledged sends that the audit compares with
    the nodes' logs.
    """

    def __init__(self, client: AsyncClient, queue: str, queue_id: int) -> None:
        self.record = SeenMessages()
        self.rows: list[LedgerRow] = []
        self.manifests: dict[bytes, FileManifest] = {}
        self.messages = 0
        """Sent so far, acknowledged or not."""
        self.failures: list[RaftqError] = []
        self.seconds = 0.0
        self.acknowledged_at: dict[int, list[float]] = {}
        """The times of each partition's acknowledgements, in monotonic seconds."""
        self._client = client
        self._queue = queue
        self._queue_id = queue_id

    async def run(
        self,
        chunks: Iterable[MessageChunk],
        *,
        half: int,
        half_way: Callable[[], Awaitable[None]],
        progress: Callable[[], None],
    ) -> None:
        """Send all chunks, and call `half_way` once `half` messages have been sent.

        The error of a failed send is kept in `failures`, and its messages count as unacknowledged.
        """
        begun = time.monotonic()
        in_flight: deque[asyncio.Task[None]] = deque()
        async with self._client.producer(self._queue, name=PRODUCER_NAME) as producer:
            for chunk in chunks:
                self.messages += len(chunk.bodies)
                self.manifests |= {manifest.name: manifest for manifest in chunk.manifests}
                task = asyncio.create_task(self._send(producer, chunk))
                in_flight.append(task)
                # Let the task queue its batches before those of the next chunk.
                await asyncio.sleep(0)
                if self.messages - len(chunk.bodies) < half <= self.messages:
                    await half_way()
                if len(in_flight) >= CHUNKS_IN_FLIGHT:
                    await in_flight.popleft()
                    progress()
            while in_flight:
                await in_flight.popleft()
                progress()
        self.seconds = time.monotonic() - begun

    async def _send(self, producer: Producer, chunk: MessageChunk) -> None:
        try:
            receipts = await producer.send_many(chunk.bodies, keys=chunk.keys, headers=chunk.headers)
        except RaftqError as error:
            self.failures.append(error)
            return
        now = time.monotonic()
        self._note(receipts, chunk.bodies, now)

    def _note(self, receipts: Sequence[Receipt], bodies: list[bytes], now: float) -> None:
        """Record the receipts of one chunk, and add a ledger row for each run of consecutive offsets."""
        note = self.record.note
        first = 0
        previous = receipts[0]
        for position, receipt in enumerate(receipts):
            partition, offset = receipt.partition, receipt.offset
            note(partition, offset, digest(bodies[position]))
            if position and (
                partition != previous.partition or offset != previous.offset + 1 or receipt.index != previous.index
            ):
                self._add_row(receipts[first], bodies[first:position], now)
                first = position
            previous = receipt
        self._add_row(receipts[first], bodies[first:], now)

    def _add_row(self, receipt: Receipt, bodies: list[bytes], now: float) -> None:
        self.acknowledged_at.setdefault(receipt.partition, []).append(now)
        self.rows.append(
            LedgerRow(
                queue=self._queue_id,
                partition=receipt.partition,
                base_offset=receipt.offset,
                count=len(bodies),
                group=NO_GROUP,
                term=receipt.term,
                index=receipt.index,
                chain=receipt.chain.hex(),
                digest=digest_of(bodies),
                bytes=sum(map(len, bodies)),
            )
        )

    def busiest_partition(self) -> int:
        """The partition with the most acknowledged messages; 0 before there are any."""
        counts = self.record.partitions()
        return max(sorted(counts), key=lambda partition: counts[partition], default=0)

    def longest_gap(self, since: float) -> float | None:
        """The longest gap between a partition's acknowledgements that ends at or after `since`.

        None if there is no such gap.
        """
        gaps = [
            after - before
            for times in self.acknowledged_at.values()
            for before, after in pairwise(times)
            if after >= since
        ]
        return max(gaps, default=None)


@dataclass(slots=True)
class RebuiltFile:
    """A file's lines and their offsets, by line number."""

    lines: list[bytes | None] = field(default_factory=list)
    offsets: "array[int]" = field(default_factory=lambda: array("q"))
    manifest: FileManifest | None = None

    def put(self, number: int, line: bytes, offset: int) -> None:
        missing = number - len(self.lines)
        if missing > 0:
            self.lines.extend([None] * missing)
            self.offsets.extend([-1] * missing)
        self.lines[number - 1] = line
        self.offsets[number - 1] = offset

    def is_identical(self, original: FileManifest) -> bool:
        """Whether the lines and the received manifest match the producer's manifest."""
        if self.manifest != original or len(self.lines) != original.lines:
            return False
        whole = hashlib.sha256()
        for line in self.lines:
            if line is None:
                return False
            whole.update(line)
        return whole.hexdigest() == original.sha256

    def out_of_order(self) -> int:
        """The number of lines whose offset is not above that of the previous line."""
        offsets = self.offsets
        return sum(1 for before, after in pairwise(offsets) if -1 < after <= before)


class RebuiltFiles:
    """The files as rebuilt so far from all consumers' messages, and the counts of repeated deliveries."""

    def __init__(self) -> None:
        self.record = SeenMessages()
        self.files: dict[bytes, RebuiltFile] = {}
        self.duplicated = 0
        self.redelivered = 0

    def take(self, messages: list[Message]) -> None:
        """Record received messages."""
        note = self.record.note
        files = self.files
        for message in messages:
            body, offset = message.body, message.offset
            if not note(message.partition, offset, digest(body)):
                if message.delivery_count == 1:
                    self.duplicated += 1
                else:
                    self.redelivered += 1
            name = message.key or b""
            file = files.get(name)
            if file is None:
                file = files[name] = RebuiltFile()
            number: Any = message.headers.get(LINE_HEADER)
            if number is None:
                file.manifest = decode_manifest(body)
            else:
                file.put(number, body, offset)

    def identical(self, originals: Mapping[bytes, FileManifest]) -> int:
        """How many files are identical to the originals."""
        return sum(
            1 for name, original in originals.items() if name in self.files and self.files[name].is_identical(original)
        )

    def out_of_order(self) -> int:
        return sum(file.out_of_order() for file in self.files.values())


async def consume(client: AsyncClient, queue: str, rebuild: RebuiltFiles) -> None:
    """Receive, record and acknowledge messages until cancelled."""
    while True:
        messages = await client.receive(queue, max_messages=RECEIVE_MESSAGES, wait=WAIT_SECONDS)
        if not messages:
            continue
        rebuild.take(messages)
        # Stale messages will be redelivered, and `take` checks that their delivery count is higher.
        with suppress(StaleReceipt):
            await client.ack(messages)
