"""The life of one message: published, handed out, given back, settled; as its group's log tells it."""

from contextlib import aclosing
from typing import Final

from raftq.batch import PUBLISH, read_header
from raftq.client.queue_info import QueueInfo
from raftq.errors import InvalidArgument, OffsetOutOfRange
from raftq.ids import Offset, Partition
from raftq.machine import Buffer, Meta
from raftq.past.difference import PUBLISHED, Event, changes, remembered
from raftq.past.record import Extent, Record, Source, Told, begin, following, replay_to, utc
from raftq.past.replay import Step
from raftq.queue.commands import layout
from raftq.queue.commands.core import Ack, Extend, Nack
from raftq.queue.commands.reader import decode
from raftq.queue.machine import QueueMachine
from raftq.queue.queries import READY, RELEASED, Standing
from raftq.queue.replies import Delivered
from raftq.queue.subscription import SETTLED
from raftq.raft.entry import Entry, commands
from raftq.storage.batch_index import stamped

_ELSEWHERE: Final = frozenset(
    (
        layout.OPEN_SESSION,
        layout.ATTACH,
        layout.OPEN_PRODUCER,
        layout.OPEN_PRODUCER_AT,
        layout.OPEN_AS,
    )
)
"""Commands that change nothing for a message that is there."""

_OF_RANGES: Final = frozenset((layout.ACK, layout.NACK, layout.EXTEND))


async def history(
    source: Source,
    queue: str,
    offset: int,
    *,
    partition: int | None = None,
    told: Told | None = None,
) -> list[Event]:
    """Return the events of one message, in log order.

    If the log has been truncated since the publish, earlier events come from the state machine's
    delivery history, and `found` events give the message's state where the replay begins.

    Args:
        source: A `raftq.past.cluster.Cluster` or `raftq.past.files.Files`.
        queue: The name of the queue.
        offset: The message's offset.
        partition: The message's partition; needed if the queue has several.
        told: A progress callback, called with the entries replayed and their maximum total.

    Raises:
        OffsetOutOfRange: The message is no longer retained, or does not exist yet.
        QueueNotFound: The queue does not exist.
    """
    info = await source.queue(queue, None)
    number = partition_of(info, partition)
    record = source.record(info.groups[number])
    published = await record.find(info.id, number, Offset(offset))
    if published is None:
        await _check_exists(record, info, number, offset)
    extent = await record.extent()
    starts = [
        each for each in extent.starts if published is not None and each.index < published.index
    ]
    start = starts[-1] if starts else extent.starts[0]
    replay = await begin(record, QueueMachine(), start)
    life = _Life(replay.machine, info, number, Offset(offset))
    if not starts:
        life.begin_late(published, Event("", start.log_time, start.index or None))
    async with aclosing(following(record, start, extent.last, told)) as entries:
        async for entry in entries:
            if life.is_over:
                break
            for step in replay.steps(entry):
                life.follow(step)
    return life.told(extent)


def partition_of(info: QueueInfo, partition: int | None) -> Partition:
    """The partition that was named, or the only one.

    Raises: InvalidArgument.
    """
    count = len(info.groups)
    if partition is None and count > 1:
        raise InvalidArgument(f"{info.name!r} has {count} partitions; choose one: 0 to {count - 1}")
    if not 0 <= (partition or 0) < count:
        raise InvalidArgument(
            f"{info.name!r} has {count} partitions; there is no partition {partition}"
        )
    return Partition(partition or 0)


async def _check_exists(record: Record, info: QueueInfo, partition: Partition, offset: int) -> None:
    """Raises: OffsetOutOfRange when the partition ends before."""
    end = (await replay_to(record, QueueMachine())).machine.next_offset(info.id, partition) or 0
    if end <= offset:
        raise OffsetOutOfRange(
            f"offset {offset} of {info.name!r}/{partition} does not exist yet; the partition ends at "
            f"{end}"
        )


class _Life:
    """One message, watched while a log is replayed."""

    def __init__(
        self, machine: QueueMachine, info: QueueInfo, partition: Partition, offset: Offset
    ) -> None:
        self._machine = machine
        self._info = info
        self._place = (info.id, partition)
        self._offset = offset
        self._events: list[Event] = []
        self._stood: dict[str, Standing] = {}
        self._is_there = False

    @property
    def is_over(self) -> bool:
        """Nobody will ask for it again, nor can anything else happen to it."""
        behind = Offset(self._offset + 1)
        return self._is_there and self._machine.is_settled(*self._place, self._offset, behind)

    def _standings(self) -> dict[str, Standing]:
        told = self._machine.standings(*self._place, self._offset, Offset(self._offset + 1))
        return {name: found[0] for name, found in told.items() if found}

    def begin_late(self, published: Entry | None, now: Event) -> None:
        """The replay begins behind the publication."""
        end = self._machine.next_offset(*self._place)
        if end is None or end <= self._offset:
            return
        if published is not None:
            for position, (header, body) in enumerate(commands(published)):
                meta = Meta(published.index, published.term, published.log_time, position)
                self._publish(meta, header, body)
        self._is_there = True
        self._stood = self._standings()
        past = [
            event
            for name, standing in self._stood.items()
            for event in remembered(standing, now._replace(subscription=name))
        ]
        self._events += sorted(past, key=lambda event: event.log_time)

    def _publish(self, meta: Meta, header: bytes, body: Buffer) -> bool:
        """Tell of the publication, if this is it."""
        stamp = stamped(header)
        if stamp is None or stamp[:2] != self._place or not stamp[2] <= self._offset < stamp[3]:
            return False
        batch = read_header(body)
        published = Event(PUBLISHED, meta.log_time, meta.index, meta.term)
        if batch.producer:
            sequence = batch.sequence + self._offset - stamp[2]
            published = published._replace(
                producer=batch.producer, epoch=batch.epoch, sequence=sequence
            )
        self._events.append(published)
        return True

    def follow(self, step: Step) -> None:
        """A command has been applied."""
        if not self._is_there:
            if self._publish(step.meta, step.header, step.body):
                self._is_there = True
                self._stood = self._standings()
                self._tell(dict.fromkeys(self._stood, self._new), step)
            return
        if not self._may_concern(step):
            return
        before, self._stood = self._stood, self._standings()
        self._tell(before, step)

    @property
    def _new(self) -> Standing:
        """How a message stands that was published without any wish."""
        return Standing(self._offset, self._offset + 1, READY)

    def _tell(self, before: dict[str, Standing], step: Step) -> None:
        meta = step.meta
        why = None if step.header else "a new leader began"
        if self._machine.next_offset(*self._place) is None:
            why = "the partition was closed for ever"
        for name in dict.fromkeys((*before, *self._stood)):
            now = Event("", meta.log_time, meta.index, meta.term, name, reason=why)
            self._events += changes(before.get(name), self._stood.get(name), now)

    def _may_concern(self, step: Step) -> bool:
        """Most commands are of other messages: that is told from what they name."""
        kind = step.header[0] if step.header else 0
        if kind in _ELSEWHERE:
            return False
        if kind == PUBLISH:
            stamp = stamped(step.header)
            return stamp is not None and stamp[:2] == self._place and self._makes_room
        if kind in _OF_RANGES:
            command = decode(step.header)
            assert isinstance(command, Ack | Nack | Extend)
            # An extension is for all that a delivery holds, and what is given back may take more along.
            is_whole = kind != layout.ACK
            return any(
                (item[0], item[1]) == self._place
                and (is_whole or item[4] <= self._offset < item[5])
                for item in command.items
            )
        if isinstance(step.applied.reply, Delivered):
            return any(
                (delivery.queue, delivery.partition) == self._place
                and any(start <= self._offset < stop for start, stop, _ in delivery.ranges)
                for result in step.applied.reply.results
                for delivery in result.deliveries
            )
        return True

    @property
    def _makes_room(self) -> bool:
        """Whether a publish may drop messages that are there."""
        return self._machine.makes_room(*self._place)

    def told(self, extent: Extent) -> list[Event]:
        """Raises: OffsetOutOfRange when there is nothing to tell."""
        if all(event.state in {SETTLED, RELEASED} for event in self._events):
            raise OffsetOutOfRange(
                f"offset {self._offset} of {self._info.name!r}/{self._place[1]} is settled "
                "and its history is no longer retained; history is complete from entry "
                f"{extent.starts[0].index} ({utc(extent.since)})"
            )
        return self._events
