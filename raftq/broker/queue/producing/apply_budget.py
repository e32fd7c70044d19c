"""Limits the work of the commands that a leader has admitted and not yet applied.

An entry is applied in one step, and its size says little about how long that takes: a few kilobytes
of nacks, receives or delayed sends can touch thousands of ranges. When many workers fail or retry their jobs
at once, such commands would share an entry and stop the event loop for seconds. So each gets an
estimated cost, and once the unapplied ones reach `APPLY_BUDGET_US`, the next waits for them.

Only the leader's admission uses the estimates, so they can change without a feature level.
"""

from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from raftq.base.batch import DEDUP, DUE, EXPIRE, TIMES, Header
from raftq.base.ids import Index, QueueId
from raftq.base.limits import APPLY_BUDGET_US
from raftq.broker.queue.commands import Deliver, DeliverRequest, layout, peek
from raftq.broker.queue.commands.chosen import Redeliver, Skip
from raftq.broker.queue.commands.core import Release
from raftq.broker.queue.commands.leases import SettleLeases, TakeLeases
from raftq.broker.queue.commands.reader import Command, decode
from raftq.broker.queue.commands.removal import ForgetKeys, RemoveMessages
from raftq.broker.queue.commands.wake import Wake
from raftq.broker.queue.consuming.session_commands import REQUEUE_WORK
from raftq.broker.queue.ordering.scan_budget import SCAN_WORK
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.structures.spans import ROWS_PER_SPAN
from raftq.errors import RaftqError
from raftq.log.machine import Later

_COMMAND_US: Final = 20
_SETTLED_RANGE_US: Final = 2
_REQUEUED_US: Final = 25
"""Per message, because adjacent messages can differ in their keys or their earlier attempts."""
_DELIVERED_RANGE_US: Final = 8
_DELIVERED_PRIORITY_US: Final = 1
_LISTED_US: Final = 1
"""Per published message and subscription of a fair queue."""
_SCANNED_US: Final = 4
"""Per published message and subscription of a queue with priorities and order by key."""
_VERSION_US: Final = 2
"""Per published message of a queue with `index_keys`, and per forgotten key."""
_REMOVED_RANGE_US: Final = 15
"""Per removed range and subscription."""
_OPTION_US: Final = 6
"""Per published message, for each of a due time, an expiry, a dedup id and a timestamp to sort by."""


def delivery_us(state: QueueGroupState, queue: QueueId, subscription: str, messages: int) -> int:
    """The estimated time to deliver up to `messages`. A run of new messages costs almost nothing."""
    ranges = with_priorities = 0
    for partition in state.queues.get(queue, ()):
        if (found := partition.subscriptions.get(subscription)) is not None:
            ready, traits = found.ready_queue, partition.traits
            # It is fair, or ordered by key or timestamp.
            if traits.keys is not None or traits.times is not None:
                ranges += ready.messages
            else:
                ranges += ready.encoding_cost * ROWS_PER_SPAN  # About its number of ranges.
            if traits.levels is not None:
                with_priorities += ready.messages
    return min(messages, ranges) * _DELIVERED_RANGE_US + min(messages, with_priorities) * _DELIVERED_PRIORITY_US


def takers_us(state: QueueGroupState, takers: Sequence[DeliverRequest]) -> int:
    """The estimated time to apply a DELIVER."""
    micros = _COMMAND_US
    for each in takers:
        micros += delivery_us(state, each.queue, each.subscription, each.max_messages)
    return micros


def publish_us(state: QueueGroupState, batch: Header) -> int:
    """The estimated time to apply a publish. It is 0 unless each message needs work of its own."""
    columns = batch.flags & (DUE | EXPIRE | DEDUP | TIMES)
    if not (columns or batch.key_bytes):
        return 0
    partition = state.partitions.get((batch.queue, batch.partition))
    if partition is None or partition.traits.times is None:
        columns &= ~TIMES
    listing = _LISTED_US * len(partition.subscriptions) if partition and partition.is_fair else 0
    if partition and partition.versions is not None and batch.count > 1:
        listing += _VERSION_US
    scanned = 0
    if partition and partition.traits.scan_budget and partition.traits.levels:
        scanned = min(batch.count * len(partition.subscriptions), SCAN_WORK)
    return batch.count * (columns.bit_count() * _OPTION_US + listing) + scanned * _SCANNED_US


def command_us(state: QueueGroupState, header: bytes, command: Command | None) -> int:
    """The estimated time to apply any other command. `command` is the result of `check(header)`."""
    if header[0] == layout.DELIVER:
        with suppress(RaftqError):  # Apply refuses it too.
            command = decode(header)
    if isinstance(command, Deliver):
        return takers_us(state, command.takers)
    if header[0] == layout.NACK:
        micros = peek.nacked_messages(header) * _REQUEUED_US
    elif isinstance(command, Release):  # A session has disconnected.
        micros = _requeued_messages(state, command) * _REQUEUED_US
    elif isinstance(command, TakeLeases):  # A receive without a session, as over HTTP.
        micros = command.max_messages * _REQUEUED_US
    elif isinstance(command, SettleLeases):
        micros = len(command.changes) * _REQUEUED_US
    elif isinstance(command, RemoveMessages):
        partition = state.partitions.get((command.queue, command.partition))
        subscriptions = len(partition.subscriptions) if partition else 0
        micros = len(command.ranges) * subscriptions * _REMOVED_RANGE_US
    elif isinstance(command, Wake):  # Makes delayed messages ready early.
        partition = state.partitions.get((command.queue, command.partition))
        subscriptions = len(partition.subscriptions) if partition else 0
        micros = command.messages * subscriptions * _REQUEUED_US
    elif isinstance(command, (Skip, Redeliver)):
        micros = len(command.offsets) * _REMOVED_RANGE_US
    elif isinstance(command, ForgetKeys):
        micros = len(command.rows) * _VERSION_US
    else:
        micros = len(header) // layout.ITEM_STRUCT.size * _SETTLED_RANGE_US
    return _COMMAND_US + micros


def _requeued_messages(state: QueueGroupState, command: Release) -> int:
    """Count the session's messages in flight, up to the work of one RELEASE."""
    session = state.sessions.get(command.session)
    if session is None:
        return 0
    messages = 0
    for delivery in state.held_from(session, 0):
        found = state.held(session, delivery)
        flight = found[1].in_flight.peek(delivery, 0, 0) if found else None
        messages += flight.messages if flight else 1
        if messages >= REQUEUE_WORK:
            return REQUEUE_WORK
    return messages


class ApplyBudget:
    """The estimated cost of one leader's unapplied commands."""

    __slots__ = ("_charges", "_spent")

    def __init__(self) -> None:
        self._charges: deque[tuple[Index, int]] = deque()
        self._spent = 0

    def wait(self) -> Later | None:
        """Return what the next command must wait for; None if the budget allows it now."""
        return Later(self._charges[0][0]) if self._spent >= APPLY_BUDGET_US else None

    def charge(self, micros: int, index: Index) -> None:
        """Count an admitted command of the entry at `index`."""
        self._charges.append((index, micros))
        self._spent += micros

    def applied(self, index: Index) -> None:
        while self._charges and self._charges[0][0] <= index:
            self._spent -= self._charges.popleft()[1]
