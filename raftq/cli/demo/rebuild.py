"""The demo's consumers, which together reassemble every file.

Messages are recorded by partition and offset. A message not acknowledged in time is redelivered with
a higher `delivery_count`, which is allowed. A second delivery with a count of 1 is a duplicate, and
fails the demo.
"""

import hashlib
from array import array
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any, Final

from raftq.cli.demo.input import LINE_HEADER, FileManifest, decode_manifest
from raftq.cli.demo.record import SeenMessages, digest
from raftq.client.client import AsyncClient
from raftq.client.message import Message
from raftq.errors import StaleReceipt

RECEIVE_MESSAGES: Final = 1_000
"""Handling this many takes about 10 ms, so other tasks on the loop do not wait long."""

WAIT_SECONDS: Final = 1.0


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
