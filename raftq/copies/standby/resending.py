"""`raftq mirror --resend`: sends to promoted queues the messages that they never got from their old primary.

A promoted queue records its source, and the offsets at which its last checkpoint ended. The old primary's later
messages are published again, at new offsets. Rules:

1. The old primary's state decides, because its log also has cancelled, acknowledged and duplicate messages. A
   message is sent if some subscription there has it ready, delayed or in flight.
2. A named producer sends them, with the old offsets as its sequence numbers. So the target knows where an
   interrupted run has stopped, and a repeated run sends nothing twice.
3. A log with indexed keys gets nothing. An old message would follow the key's newer ones, without the version
   check that its writer has asked for.
"""

from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Final

from raftq.base import levels
from raftq.base.batch import DEDUP, Batch
from raftq.base.reserved_names import HOLD_PREFIX
from raftq.base.text.commands import queue_command
from raftq.base.wire import operations as ops
from raftq.client.internal.message_walk import MessageStateRange, MessageWalker
from raftq.client.partitions import Columns, PartitionWriter, StoredBatch, Stretch
from raftq.client.producing.outgoing import full_at
from raftq.client.transport.queue_info import QueueInfo
from raftq.copies.backup.cluster import ClusterRequests
from raftq.copies.standby.selection import QueueSelection
from raftq.errors import Busy, QueueNotFound
from raftq.federation.copying.partition import LONG_AGO, copied_columns
from raftq.federation.copying.publish_options import OptionHistory
from raftq.federation.member import ClusterClient
from raftq.federation.mirrors.holds import partition_state

_AT_ONCE: Final = 0
"""The due time of a message that is not delayed."""


@dataclass
class ResentQueue:
    """What has become of the messages that one promoted queue never got."""

    name: str
    resent: int = 0
    """The messages that this run has sent."""
    dead: int = 0
    """The dead letters, which are not sent."""
    left_out: int = 0
    """The messages of a log with indexed keys, which are not sent."""
    problem: str | None = None
    """Why the queue was not examined."""


@dataclass(frozen=True)
class _Side:
    """A queue, and the client of its cluster."""

    client: ClusterClient
    queue: QueueInfo


@dataclass
class _Unfinished:
    """The messages of some offsets that a subscription of the old primary has not finished."""

    due_times: dict[int, int] = field(default_factory=dict)
    """By offset, when each message that is still to be delivered becomes ready."""
    dead: set[int] = field(default_factory=set)

    def add(self, row: MessageStateRange, stop: int) -> None:
        """Add the row's messages below the offset `stop`."""
        offsets = range(row.start, min(row.stop, stop))
        if row.state == "dead":
            self.dead.update(offsets)
            return
        due = row.until_us if row.state == "delayed" else _AT_ONCE
        for offset in offsets:
            self.due_times[offset] = min(due, self.due_times.get(offset, due))


async def resend(
    source: ClusterClient, target: ClusterClient, patterns: str, target_queue: str | None = None
) -> list[ResentQueue]:
    """Resend for the source's queues that match `patterns`, and for their dead-letter queues.

    Raises: QueueNotFound if none matches; RaftqError.
    """
    selection = QueueSelection(patterns, target_queue)
    catalog, _ = await ClusterRequests(source).catalog()
    promoted = {
        row["name"]: row
        for row in await target.cluster.standbys()
        if row["state"] == "promoted" and row["source"] == catalog["cluster"]
    }
    selection.add_dead_letter_queues(list(promoted.values()))
    results = []
    for queue in selection.of(catalog):
        result = ResentQueue(selection.target_name(queue["name"]))
        row = promoted.get(result.name)
        if row is None or row["source_queue"] != queue["id"]:
            result.problem = "the target has no promoted standby of this queue"
        else:
            old = _Side(source, await source.current_queue(queue["name"]))
            new = _Side(target, await target.current_queue(result.name))
            await _resend_queue(old, new, row, result)
        results.append(result)
    if not results:
        raise QueueNotFound(f"no queue of the source matches {patterns!r}")
    return results


async def _resend_queue(source: _Side, target: _Side, row: ops.StandbyStatus, result: ResentQueue) -> None:
    partitions = len(source.queue.groups)
    if len(target.queue.groups) < partitions:
        result.problem = (
            "the source has more partitions; add them on the target with "
            f"`{queue_command('update', result.name, '--partitions', partitions)}`"
        )
        return
    config = source.queue.config
    keeps_history = config.get("retain") == "log" or config.get("keep_last")
    # The checkpoint lacks the partitions that were added after it.
    starts = dict(enumerate(row["ends"]))
    producer = f"resend/{row['source']}/{row['source_queue']}"
    for partition in range(partitions):
        state = await partition_state(source.client, source.queue.name, partition)
        missing = range(starts.get(partition, 0), state["end"])
        if keeps_history and config.get("index_keys"):
            result.left_out += len(missing)
        elif missing:
            writer = await target.client.writer(target.queue, partition, producer)
            await _PartitionResend(source, target, partition, state, writer).run(missing, result)


class _PartitionResend:
    """Resends the messages of one partition, in their order, to the same partition of the target."""

    def __init__(
        self, source: _Side, target: _Side, partition: int, state: ops.Unsettled, writer: PartitionWriter
    ) -> None:
        self._source = source
        self._target = target
        self._partition = partition
        self._writer = writer
        self._history = OptionHistory.read(state, source.queue.config)
        self._subscriptions = [name for _, name, *_ in state["subscriptions"] if not name.startswith(HOLD_PREFIX)]
        self._position = writer.first_sequence
        """The source's offset below which nothing is left to send."""
        self._used_ids: set[bytes] = set()
        self._may_declare_gaps = False
        """Whether a batch can leave out sequence numbers. Otherwise each gap waits for two commits."""

    async def run(self, offsets: range, result: ResentQueue) -> None:
        """Send those of the offsets that are still to be delivered, and count them in `result`."""
        self._may_declare_gaps = await self._target.client.has(levels.SEQUENCE_GAPS)
        stretches = self._source.client.stretches(self._source.queue, self._partition, offsets)
        async with aclosing(stretches):
            async for stretch in stretches:
                unfinished = await self._unfinished(stretch.offsets)
                result.dead += len(unfinished.dead - unfinished.due_times.keys())
                result.resent += await self._send_stretch(stretch, unfinished.due_times)
        await self._writer.flush()

    async def _unfinished(self, offsets: range) -> _Unfinished:
        found = _Unfinished()
        for name in self._subscriptions:
            walker = MessageWalker(self._source.client, self._source.queue, subscription=name)
            start = offsets.start
            while start < offsets.stop:
                page = await walker.states_from(self._partition, start, fetches_errors=False)
                for row in page.rows:
                    found.add(row, offsets.stop)
                start = page.stop if page.has_more else offsets.stop
        return found

    async def _send_stretch(self, stretch: Stretch, due_times: dict[int, int]) -> int:
        """Send the messages in `due_times` that no earlier run has sent, and return their number."""
        most = full_at(self._target.queue.config, len(self._target.queue.groups)).messages
        unread = set(due_times)
        parts: list[tuple[range, Columns]] = []
        for stored in stretch.batches:
            batch = Batch(bytes(stored.data))
            offsets = range(stored.base_offset, stored.base_offset + batch.count)
            wanted = [offset for offset in offsets if offset in unread]
            unread.difference_update(wanted)
            for run in _runs(wanted, most=most, boundary=self._position):
                parts.append((run, self._columns(stored, batch, run, due_times)))
        if unread:  # Going on would pass these offsets for good.
            raise Busy(
                f"queue {self._source.queue.name!r} did not return its waiting message "
                f"{self._partition}/{min(unread)}; try again"
            )
        unsent = [(run, columns) for run, columns in parts if run.start >= self._position]
        for run, columns in unsent:
            gap = run.start - self._position
            if gap and not self._may_declare_gaps:
                await self._writer.skip_to(run.start)
                gap = 0
            await self._writer.ready(is_sparse=bool(gap))
            self._writer.write(columns, gap=gap)
            self._position = run.stop
        return sum(len(run) for run, _ in unsent)

    def _columns(self, stored: StoredBatch, batch: Batch, offsets: range, due_times: dict[int, int]) -> Columns:
        """Return these messages of the batch, with the times at which they are due and expire."""
        config = self._target.queue.config
        part = slice(offsets.start - stored.base_offset, offsets.stop - stored.base_offset)
        appended = self._history.wall_time(stored.log_time)
        columns = copied_columns(batch, appended, self._history.at(stored.base_offset), part)
        # The queue's own delay must not apply a second time.
        at_once = LONG_AGO if config.get("delay_us") else _AT_ONCE
        due = [due_times[offset] or at_once for offset in offsets]
        columns = columns._replace(due=due if any(due) else None)
        if batch.header.flags & DEDUP and config.get("dedup_window_us"):
            ids = [self._first_use(each) for each in batch.dedup_hashes[part]]
            columns = columns._replace(dedup_hashes=ids)
        return columns

    def _first_use(self, dedup_id: bytes) -> bytes | None:
        """Return the id, or None if an earlier message has it.

        The source has accepted both, a window apart. They reach the target together, which would drop the second.
        """
        if dedup_id in self._used_ids:
            return None
        self._used_ids.add(dedup_id)
        return dedup_id


def _runs(offsets: list[int], *, most: int, boundary: int) -> list[range]:
    """Divide ascending offsets into ranges of at most `most`, each wholly on one side of `boundary`."""
    runs: list[range] = []
    for offset in offsets:
        continues = bool(runs) and runs[-1].stop == offset and offset != boundary
        if continues and len(runs[-1]) < most:
            runs[-1] = range(runs[-1].start, offset + 1)
        else:
            runs.append(range(offset, offset + 1))
    return runs
