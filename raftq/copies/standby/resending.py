"""`raftq mirror --resend`: sends to promoted queues the messages that they never got from their old primary.

A promoted queue records its source, and the offsets at which its last checkpoint ended. The old primary's later
messages are published again, at new offsets. Rules:

1. The old primary's state decides, because its log also has cancelled, acknowledged and duplicate messages. A
   message is sent if some subscription there has it ready, delayed or in flight.
2. A named producer sends them, with the old offsets as its sequence numbers. So the target knows what earlier
   runs have sent (`runs.py`), and a repeated run sends nothing twice. It forgets an idle producer, so a run that
   finds none long after the failover needs the operator's consent. So does a dead letter, if the target's log no
   longer tells whether its original was resent.
3. A log with indexed keys gets nothing. An old message would follow the key's newer ones, without the version
   check that its writer has asked for.
4. A message keeps its dedup id only within its own window. Later, the id would drop it or a new message.
5. No message of the target makes room for an old one, as it would with `overflow="drop_oldest"`.
6. A queue is examined before its dead-letter queue. Otherwise a message that dies in between is found in neither.
"""

from collections import defaultdict
from contextlib import aclosing
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby
from typing import Final

from raftq.base.batch import DEDUP, Batch
from raftq.base.ids import NEVER
from raftq.base.limits import PRODUCER_EXPIRES_US
from raftq.base.reserved_names import HOLD_PREFIX
from raftq.base.text.commands import queue_command
from raftq.base.wire import operations as ops
from raftq.client.internal.message_walk import MessageStateRange, MessageWalker
from raftq.client.internal.requests import ControlRequests
from raftq.client.partitions import Columns, PartitionWriter, StoredBatch, Stretch
from raftq.client.producing.outgoing import full_at
from raftq.client.transport.queue_info import QueueInfo
from raftq.copies.backup.cluster import ClusterRequests
from raftq.copies.standby.originals import CopiedOriginals, ResentOffsets
from raftq.copies.standby.runs import SentMessages, begin_run, checkpoint_end, jumps_of
from raftq.copies.standby.selection import QueueSelection
from raftq.errors import Busy, InvalidArgument, MessageTooLarge, QueueFull, QueueNotFound, Throttled
from raftq.federation.copying.partition import LONG_AGO, copied_columns
from raftq.federation.copying.publish_options import OptionHistory
from raftq.federation.live_level import require_live_level
from raftq.federation.member import ClusterClient
from raftq.federation.mirrors.holds import partition_state
from raftq.federation.weaker_place import TargetCheck

_AT_ONCE: Final = 0
"""The due time of a message that is not delayed."""
_NO_EXPIRY: Final = 0
_REFUSALS: Final = (InvalidArgument, MessageTooLarge, QueueFull, Throttled)
"""They concern one queue, so the others go on."""
_NOT_PROMOTED: Final = "the target has no promoted standby of this queue"
_OTHER_CLUSTER: Final = (
    "its standby was copied from a cluster with another id; if the source is that cluster after a recovery or a "
    "relocation, add --accept-relocation"
)
_FORGOTTEN: Final = (
    "the target would have forgotten a resend from more than seven days ago; if there was none, or duplicates do no "
    "harm, add --accept-duplicates"
)
_DOUBTFUL: Final = (
    "an earlier run may have resent the original of its next dead letter, but the log of that queue no longer tells; "
    "to send such dead letters, and the messages behind them, add --accept-duplicates"
)
_UNRECORDED: Final = (
    "its log no longer has all that an earlier run has sent, so a dead letter that you have redriven on the source "
    "since then may be missing; restore the queue from the source's backup with --as, and redrive it in that copy"
)
_LATE: Final = (
    "it is ordered by timestamp, so the resent messages that are older than a delivered one become dead letters "
    "with the reason late; redrive them"
)


@dataclass
class ResentQueue:
    """What has become of the messages that one promoted queue never got."""

    name: str
    resent: int = 0
    """The messages that this run has sent."""
    dead: int = 0
    """The dead letters, which are not sent, except those that an earlier run has sent alive."""
    left_out: int = 0
    """The messages that the readers of a log lack: the finished ones, or all if it has indexed keys."""
    problem: str | None = None
    """Why some messages, or all, were not sent."""
    warnings: list[str] = field(default_factory=list)
    """Why consumers may miss some messages nevertheless."""

    def warn(self, text: str) -> None:
        if text not in self.warnings:
            self.warnings.append(text)


@dataclass(frozen=True)
class _Side:
    """A queue, and the client of its cluster."""

    client: ClusterClient
    queue: QueueInfo


@dataclass(frozen=True, kw_only=True)
class _QueueResend:
    """The resending of one queue."""

    source: _Side
    target: _Side
    row: ops.StandbyStatus
    origins: dict[str, ops.StandbyStatus]
    """The promoted standbys of the queues that forward dead letters to it, by their names on the source."""
    source_time: int
    """The source's wall clock when the run began."""
    is_remembered: bool
    """Whether the target would still know of any earlier run."""
    accepts_duplicates: bool
    result: ResentQueue
    resent: ResentOffsets
    """Shared by the queues of one run."""

    @property
    def keeps_history(self) -> bool:
        config = self.source.queue.config
        return config.get("retain") == "log" or bool(config.get("keep_last"))


@dataclass
class _Unfinished:
    """The messages of some offsets that a subscription of the old primary has not finished."""

    due_times: dict[int, int] = field(default_factory=dict)
    """By offset, when each message that is still to be delivered becomes ready."""
    waiting: set[int] = field(default_factory=set)
    """Those of them that are ready or delayed."""
    dead: set[int] = field(default_factory=set)

    def add(self, row: MessageStateRange, stop: int) -> None:
        """Add the row's messages below the offset `stop`."""
        offsets = range(row.start, min(row.stop, stop))
        if row.state == "dead":
            self.dead.update(offsets)
            return
        if row.state != "in_flight":
            self.waiting.update(offsets)
        due = row.until_us if row.state == "delayed" else _AT_ONCE
        for offset in offsets:
            self.due_times[offset] = min(due, self.due_times.get(offset, due))


async def resend(
    source: ClusterClient,
    target: ClusterClient,
    patterns: str,
    target_queue: str | None = None,
    *,
    accept_relocation: bool = False,
    accept_duplicates: bool = False,
    allow_open: bool | None = None,
) -> list[ResentQueue]:
    """Resend for the source's queues that match `patterns`, and for their dead-letter queues.

    `accept_relocation` takes the source for the old primary although its cluster id is another.
    `accept_duplicates` resends although the target may have forgotten an earlier run.
    `allow_open` resends from a secured cluster to an open one.

    Raises: QueueNotFound if none matches; RaftqError.
    """
    selection = QueueSelection(patterns, target_queue)
    for client in (source, target):
        await require_live_level(client)
    await TargetCheck(source, target, allow_open=allow_open).run()
    catalog, source_time = await ClusterRequests(source).catalog()
    _, target_time = await ClusterRequests(target).catalog()
    promoted = {row["name"]: row for row in await target.cluster.standbys() if row["state"] == "promoted"}
    own = {name: row for name, row in promoted.items() if accept_relocation or row["source"] == catalog["cluster"]}
    selection.add_dead_letter_queues(list(own.values()))
    rows: dict[str, ops.StandbyStatus] = {}
    origins: dict[str, dict[str, ops.StandbyStatus]] = defaultdict(dict)
    for queue in catalog["queues"]:
        row = own.get(selection.target_name(queue["name"]))
        if row is not None and row["source_queue"] == queue["id"]:
            rows[queue["name"]] = row
            origins[queue["config"].get("dead_letter_queue", "")][queue["name"]] = row
    queues = selection.of(catalog)
    results = {queue["name"]: ResentQueue(selection.target_name(queue["name"])) for queue in queues}
    resent: ResentOffsets = {}
    for name in _origins_first(queues):
        result = results[name]
        if name not in rows:
            is_of_other_cluster = result.name in promoted and result.name not in own
            result.problem = _OTHER_CLUSTER if is_of_other_cluster else _NOT_PROMOTED
            continue
        # Every earlier run was after the checkpoint.
        is_remembered = target_time - rows[name]["cut_at"] < PRODUCER_EXPIRES_US
        try:
            job = _QueueResend(
                source=_Side(source, await source.current_queue(name)),
                target=_Side(target, await target.current_queue(result.name)),
                row=rows[name],
                origins=origins[name],
                source_time=source_time,
                is_remembered=is_remembered,
                accepts_duplicates=accept_duplicates,
                result=result,
                resent=resent,
            )
            await _resend_queue(job)
        except _REFUSALS as error:
            result.problem = str(error)
    if not results:
        raise QueueNotFound(f"no queue of the source matches {patterns!r}")
    return list(results.values())


def _origins_first(queues: list[ops.CatalogQueue]) -> list[str]:
    """Return the queues' names, each before that of its dead-letter queue (rule 6)."""
    targets = {queue["name"]: queue["config"].get("dead_letter_queue", "") for queue in queues}

    def chain_length(name: str) -> int:
        chain = set()
        while name in targets and name not in chain:
            chain.add(name)
            name = targets[name]
        return len(chain)

    return sorted(targets, key=chain_length, reverse=True)


async def _resend_queue(job: _QueueResend) -> None:
    """Resend what each partition of the target lacks. Raises: RaftqError."""
    source, target, row = job.source, job.target, job.row
    partitions = len(source.queue.groups)
    if len(target.queue.groups) < partitions:
        raise InvalidArgument(
            "the source has more partitions; add them on the target with "
            f"`{queue_command('update', row['name'], '--partitions', partitions)}`"
        )
    originals: CopiedOriginals | None = None
    for partition in range(partitions):
        state = await partition_state(source.client, source.queue.name, partition)
        missing = range(checkpoint_end(row, partition), state["end"])
        if job.keeps_history and source.queue.config.get("index_keys"):
            jumps = await jumps_of(source.client, source.queue, partition)
            job.result.left_out += sum(stop - start for start, stop in jumps.missing(missing.start, missing.stop))
        elif missing:
            if originals is None:  # No sooner, because reading them fences a concurrent run for an origin.
                originals = CopiedOriginals()
                await originals.read(target.client, row, job.origins, job.resent)
            writer, sent = await begin_run(target.client, target.queue, partition, row)
            job.resent[source.queue.name, partition] = sent
            await _PartitionResend(job, partition, state, writer, sent=sent, originals=originals).run(missing)


class _PartitionResend:
    """Resends the messages of one partition, in their order, to the same partition of the target."""

    def __init__(
        self,
        job: _QueueResend,
        partition: int,
        state: ops.Unsettled,
        writer: PartitionWriter,
        *,
        sent: SentMessages,
        originals: CopiedOriginals,
    ) -> None:
        self._job = job
        self._source = job.source
        self._target = job.target
        self._originals = originals
        self._partition = partition
        self._writer = writer
        self._sent = sent
        self._history = OptionHistory.read(state)
        next_expiry = state["next_expiry"]
        self._expired_before = NEVER if next_expiry is None else next_expiry
        """The source has ended every time to live before this log time."""
        self._subscriptions = [name for _, name, *_ in state["subscriptions"] if not name.startswith(HOLD_PREFIX)]
        self._earliest = state["earliest"]
        """A message that waits below this offset was spared by a log's retention, or redriven after it."""
        self._position = 0
        """The source's offset after the last message that this run has sent."""
        self._used_ids: set[bytes] = set()
        self._doubtful: set[int] = set()
        """The dead letters whose originals may have been resent."""

    async def run(self, offsets: range) -> None:
        """Send those of the offsets that are still to be delivered, and count them in the result."""
        result = self._job.result
        stretches = self._source.client.stretches(self._source.queue, self._partition, offsets)
        async with aclosing(stretches):
            async for stretch in stretches:
                unfinished = await self._unfinished(stretch.offsets)
                dead = unfinished.dead - unfinished.due_times.keys()
                result.dead += sum(not self._sent.found.overlaps(offset, offset + 1) for offset in dead)
                for run, columns in self._unsent(stretch, unfinished):
                    await self._send(run, columns)
        await self._writer.flush()

    async def _unfinished(self, offsets: range) -> _Unfinished:
        found = _Unfinished()
        for name in self._subscriptions:
            walker = MessageWalker(self._source.client, self._source.queue, subscription=name)
            start = offsets.start
            while start < offsets.stop:
                page = await walker.states_from(self._partition, start)
                for row in page.rows:
                    found.add(row, offsets.stop)
                start = page.stop if page.has_more else offsets.stop
        return found

    def _unsent(self, stretch: Stretch, unfinished: _Unfinished) -> list[tuple[range, Columns]]:
        """Return the messages to deliver that no earlier run has sent, and count those that readers lose."""
        most = full_at(self._target.queue.config, len(self._target.queue.groups)).messages
        unread = set(unfinished.due_times)
        if any(offset < self._sent.known_from for offset in unread):
            self._job.result.warn(_UNRECORDED)
        parts: list[tuple[range, Columns]] = []
        for stored in stretch.batches:
            batch = Batch(bytes(stored.data))
            stop = min(stored.base_offset + batch.count, stretch.offsets.stop)
            offsets = range(max(stored.base_offset, stretch.offsets.start), stop)
            wanted = [offset for offset in offsets if offset in unread]
            unread.difference_update(wanted)
            if self._job.keeps_history:
                self._job.result.left_out += len(set(offsets).difference(wanted, unfinished.dead))
            if wanted and self._originals:
                wanted = self._without_copied_originals(stored, batch, wanted)
            for is_sent, alike in groupby(wanted, self._sent.may_have):
                for run in _runs(list(alike), most=most):
                    columns = self._columns(stored, batch, run, unfinished)  # Sent messages use up their ids too.
                    if not is_sent:
                        parts.append((run, columns))
        self._report_unread(unread)
        return parts

    def _report_unread(self, unread: set[int]) -> None:
        """Account for the waiting messages that the source has not returned. Raises: Busy if it still may."""
        if retained := [offset for offset in unread if offset >= self._earliest]:
            # Going on would pass these offsets for good.
            raise Busy(
                f"queue {self._source.queue.name!r} did not return its waiting message "
                f"{self._partition}/{min(retained)}; try again"
            )
        if lacking := [offset for offset in unread if not self._sent.found.overlaps(offset, offset + 1)]:
            self._job.result.problem = (
                f"retention has removed unfinished messages such as {self._partition}/{min(lacking)} for readers, "
                "so they cannot be sent again; consume them on the source"
            )

    def _without_copied_originals(self, stored: StoredBatch, batch: Batch, offsets: list[int]) -> list[int]:
        """Leave out the dead letters whose originals the target has got, and note those where it cannot tell."""
        headers = dict(enumerate(batch.headers(0, batch.count), stored.base_offset))
        has_original = {offset: self._originals.has_original_of(headers[offset]) for offset in offsets}
        self._doubtful.update(offset for offset in offsets if has_original[offset] is None)
        return [offset for offset in offsets if not has_original[offset]]

    async def _refuse_possible_duplicates(self, offsets: range) -> None:
        """Raise InvalidArgument if the target may have got one of these messages, or its original (rule 2)."""
        if not self._sent.stop and not self._job.is_remembered:
            raise InvalidArgument(_FORGOTTEN)
        if not self._doubtful.isdisjoint(offsets):
            await self._writer.flush()  # So that the result counts what was sent.
            raise InvalidArgument(_DOUBTFUL)

    async def _send(self, offsets: range, columns: Columns) -> None:
        if not self._job.accepts_duplicates:
            await self._refuse_possible_duplicates(offsets)
        if self._target.queue.config.get("overflow") == "drop_oldest":
            await self._require_room(columns)
        gap = offsets.start - self._position
        await self._writer.ready(is_sparse=bool(gap))
        self._writer.write(columns, on_ack=partial(self._count, offsets), gap=gap)
        self._position = offsets.stop

    def _count(self, offsets: range) -> None:
        self._job.result.resent += len(offsets)
        self._sent.found.include(offsets.start, offsets.stop)
        if self._target.queue.config.get("ordering") == "timestamp":
            self._job.result.warn(_LATE)

    async def _require_room(self, columns: Columns) -> None:
        """Wait until the messages fit without dropping others (rule 5). Raises: QueueFull."""
        await self._writer.flush()
        count = len(columns.bodies)
        parts = (*columns.bodies, *(columns.keys or ()), *(columns.headers or ()))
        size = sum(len(each) for each in parts if each)
        name = self._target.queue.name
        requests = ControlRequests(self._target.client, self._target.client.timeout)
        back_off = requests.start_retries()
        while True:
            pages = await requests.call_in_pages(ops.DESCRIBE_QUEUE(name=name))
            rows = [row for page in pages for row in page["partitions"] if row["partition"] == self._partition]
            if all(count <= row.get("free_messages", count) and size <= row.get("free_bytes", size) for row in rows):
                return
            await back_off(
                QueueFull(f"queue {name!r} would drop its oldest messages for these; consume, or raise the limit")
            )

    def _columns(self, stored: StoredBatch, batch: Batch, offsets: range, unfinished: _Unfinished) -> Columns:
        """Return these messages of the batch, with the times at which they are due and expire."""
        config = self._target.queue.config
        part = slice(offsets.start - stored.base_offset, offsets.stop - stored.base_offset)
        appended = self._history.wall_time(stored.log_time)
        options = self._history.at(stored.base_offset)
        columns = copied_columns(batch, appended, options, part)
        if columns.expire:
            # A message that waits after the source has ended its time to live was redriven, and has none.
            ended_before = min(self._expired_before, self._job.source_time)
            log_times = options.expiry(batch, stored.log_time, part) or ()
            expire = [
                _NO_EXPIRY if log_time < ended_before and offset in unfinished.waiting else time
                for offset, time, log_time in zip(offsets, columns.expire, log_times, strict=True)
            ]
            columns = columns._replace(expire=expire if any(expire) else None)
        # The queue's own delay must not apply a second time.
        at_once = LONG_AGO if config.get("delay_us") else _AT_ONCE
        due = [unfinished.due_times[offset] or at_once for offset in offsets]
        columns = columns._replace(due=due if any(due) else None)
        is_in_window = self._job.source_time < appended + options.dedup_window_us
        if batch.header.flags & DEDUP and config.get("dedup_window_us") and is_in_window:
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


def _runs(offsets: list[int], *, most: int) -> list[range]:
    """Divide ascending offsets into ranges of at most `most`."""
    runs: list[range] = []
    for offset in offsets:
        continues = bool(runs) and runs[-1].stop == offset
        if continues and len(runs[-1]) < most:
            runs[-1] = range(runs[-1].start, offset + 1)
        else:
            runs.append(range(offset, offset + 1))
    return runs
