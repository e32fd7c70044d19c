"""Finds out which messages the earlier runs of `resending.py` have sent to one partition of a promoted queue.

Each run that sends something has a named producer of its own, whose sequence numbers are the old primary's offsets.
The producers tell how far the runs came. Only their batches tell what they passed over, such as a dead letter
that has been redriven since.
"""

from collections.abc import Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, field

from raftq.base.batch import read_header
from raftq.base.jumps import Jumps
from raftq.base.wire import operations as ops
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.client.partitions import PartitionWriter
from raftq.client.transport.router_cache import QueueInfo
from raftq.copies.backup.cluster_requests import ClusterRequests
from raftq.copies.backup.cut import read_batches
from raftq.errors import OffsetOutOfRange
from raftq.federation.member_client import ClusterClient


@dataclass
class SentMessages:
    """What the runs have sent to one partition, by the old primary's offsets."""

    stop: int = 0
    """No earlier run has sent a message from this offset on."""
    found: RangeSet = field(default_factory=RangeSet)
    """The messages that the target has certainly got."""
    known_from: int = 0
    """Below this offset, a run may have sent more, because the log no longer has all its batches."""

    def may_have(self, offset: int) -> bool:
        return offset < self.known_from or self.found.overlaps(offset, offset + 1)


def checkpoint_end(promoted: ops.StandbyStatus, partition: int) -> int:
    """The partition's next offset at the promoted checkpoint; 0 if the partition was added after it."""
    ends = promoted["ends"]
    return ends[partition] if partition < len(ends) else 0


async def jumps_of(client: ClusterClient, queue: QueueInfo, partition: int) -> Jumps:
    """The ranges of offsets that a partition has skipped when its history went back. Raises: RaftqError."""
    group = queue.groups[partition]
    reply = await read_batches(ClusterRequests(client), (queue.id, partition), range(0), group=group, cut=0)
    return Jumps.of(reply.get("jumps", ()))


async def begin_run(
    client: ClusterClient, queue: QueueInfo, partition: int, promoted: ops.StandbyStatus
) -> tuple[PartitionWriter, SentMessages]:
    """Fence the earlier runs, and return the writer of a new one and what they have sent. Raises: RaftqError."""
    name = f"resend/{promoted['source']}/{promoted['source_queue']}"
    earlier: list[PartitionWriter] = []
    while (writer := await client.writer(queue, partition, f"{name}/{len(earlier)}")).first_sequence:
        earlier.append(writer)
    if not earlier:
        return writer, SentMessages()
    skipped = await client.skipped(queue, partition)
    jumps = await jumps_of(client, queue, partition)
    start = jumps.skip(skipped.first_from(checkpoint_end(promoted, partition)))
    offsets = range(start, max(each.previous_offset for each in earlier) + 1)
    return writer, await _read_sent(client, queue, partition, offsets, earlier)


async def _read_sent(
    client: ClusterClient, queue: QueueInfo, partition: int, offsets: range, runs: Sequence[PartitionWriter]
) -> SentMessages:
    """Look for the batches of these runs, which are all among the target's `offsets`, one run after another."""
    sent = SentMessages(stop=max(run.first_sequence for run in runs))
    earlier_stops = {
        run.producer: max((each.first_sequence for each in runs[:number]), default=0) for number, run in enumerate(runs)
    }
    known_from: int | None = 0  # None from a gap in the log to the next batch of a run.
    expected = offsets.start
    held = await client.held(queue, partition)
    responses = client.raw_batches(queue, partition, range(max(offsets.start, held.start), offsets.stop))
    with suppress(OffsetOutOfRange):  # The log was truncated meanwhile.
        async with aclosing(responses):
            async for batches in responses:
                for stored in batches:
                    header = read_header(stored.data)
                    if stored.base_offset > expected:
                        known_from = None
                    expected = stored.base_offset + header.count
                    if header.producer not in earlier_stops:
                        continue
                    sent.found.include(header.sequence, header.sequence + header.count)
                    if known_from is None:
                        known_from = max(header.sequence, earlier_stops[header.producer])
    sent.known_from = sent.stop if known_from is None or expected < offsets.stop else known_from
    return sent
