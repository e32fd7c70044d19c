"""The leader's record of unapplied commands that may end deliveries, used to admit transactions.

Only commands end a delivery, in whole or in part. If no unapplied one can end a range, it is still unacknowledged
when the transaction is applied, so the applied state decides. Otherwise the transaction waits for that command.

Rules:
1. Conflicts are tracked by range, so a transaction does not wait for unrelated commands, and many transactions
   in flight may settle different messages of one delivery.
2. Most groups have no transactions, so commands are only queued here, and decoded on demand.
3. Add every new command that can end a delivery to `ENDING` and `_read`. Otherwise a transaction
   could be admitted with an ack that is stale when it is applied.
"""

from collections import deque
from collections.abc import Sequence
from typing import Final

from raftq.base.ids import Index, Micros
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.core import Ack, DeliveryItem, Drop, Nack, Release, Tick, Unsubscribe
from raftq.broker.queue.commands.leases import SettleLeases
from raftq.broker.queue.commands.packing import OFFSET_MAX
from raftq.broker.queue.commands.reader import decode
from raftq.broker.queue.consuming.leases import items_of
from raftq.broker.queue.state.deliveries import InFlight
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.errors import RaftqError

ENDING: Final = frozenset(
    (
        layout.TICK,
        layout.DROP,
        layout.UNSUBSCRIBE,
        layout.EXPIRE_SUBSCRIPTION,
        layout.RELEASE,  # A session has disconnected.
        layout.ACK,
        layout.NACK,
        layout.SETTLE_LEASES,
    )
)
"""The commands that can end a delivery. COMMIT can too, but reports its ranges through `settles`."""

_Key = tuple[int, ...]
"""A command's kind, followed by the ids of what it may end."""
_NOTHING: Final = Index(0)


class PendingSettles:
    """The pending commands of one group, on its leader."""

    __slots__ = ("_last", "_noted", "_ranges", "_read_keys", "_ticked_at")

    def __init__(self) -> None:
        self._noted: deque[tuple[Index, Micros, bytes]] = deque()
        """Commands in flight that are not yet decoded."""
        self._last: dict[_Key, Index] = {}
        """By key, the index of the last decoded command in flight."""
        self._read_keys: deque[tuple[Index, _Key]] = deque()
        """Each change of `_last`, oldest first, so that `applied` need not search."""
        self._ranges: dict[_Key, RangeSet] = {}
        """By the key (ACK, delivery), the offsets that commands in flight may settle."""
        self._ticked_at = Micros(0)
        """The log time of the last decoded TICK, which expires no delivery with a later deadline."""

    def note(self, header: bytes, index: Index, log_time: Micros) -> None:
        """Record a command that enters the log."""
        if header[0] in ENDING:
            self._noted.append((index, log_time, header))

    def settles(self, items: Sequence[DeliveryItem], index: Index) -> None:
        """Record that the entry at `index` settles these ranges."""
        for item in items:
            key = (layout.ACK, item.delivery)
            ranges = self._ranges.setdefault(key, RangeSet())
            ranges.include(item.start, item.stop)
            self._found(key, index)

    def applied(self, index: Index) -> None:
        """Forget the commands up to `index`, whose results the state now shows."""
        while self._noted:
            noted_at, _, _ = self._noted[0]
            if noted_at > index:
                break
            self._noted.popleft()
        while self._read_keys:
            found_at, key = self._read_keys[0]
            if found_at > index:
                break
            self._read_keys.popleft()
            if self._last[key] == found_at:  # Otherwise a later command has the same key.
                del self._last[key]
                self._ranges.pop(key, None)

    def last(self, item: DeliveryItem, flight: InFlight) -> Index:
        """The index of the last entry in flight that may end the item's range; 0 is none."""
        self._read()
        queue, partition, _, delivery, start, stop = item
        keys: list[_Key] = [(layout.RELEASE, flight.session), (layout.DROP, queue, partition)]
        # A delivery without a session is a lease, as HTTP and SQS clients get.
        if flight.deadline <= self._ticked_at or not flight.session:
            keys.append((layout.TICK,))
        if not flight.session:
            # In an SQS queue, retention and the receipt handles of earlier leases also end a lease.
            keys.append((layout.SETTLE_LEASES, queue))
        ranges = self._ranges.get((layout.ACK, delivery))
        if ranges is not None and any(ranges.covered(start, stop)):
            keys.append((layout.ACK, delivery))
        return max([self._last.get(key, _NOTHING) for key in keys])

    def _found(self, key: _Key, index: Index) -> None:
        if self._last.get(key) != index:
            self._last[key] = index
            self._read_keys.append((index, key))

    def _read(self) -> None:
        """Decode the noted commands, and record what each may end."""
        while self._noted:
            index, log_time, header = self._noted.popleft()
            try:
                command = decode(header)
            except RaftqError:
                continue  # Apply rejects it too.
            if isinstance(command, Ack):
                self.settles(command.items, index)
            elif isinstance(command, Nack):
                # With per-key ordering, a nack also requeues later messages of its delivery.
                self.settles([item._replace(stop=OFFSET_MAX) for item in command.items], index)
            elif isinstance(command, SettleLeases):
                self.settles(items_of(command), index)
                self._found((layout.SETTLE_LEASES, command.queue), index)
            elif isinstance(command, Tick):
                self._ticked_at = log_time
                self._found((layout.TICK,), index)
            elif isinstance(command, Release):
                self._found((layout.RELEASE, command.session), index)
            else:
                assert isinstance(command, (Drop, Unsubscribe)), "an ending command is not read"
                self._found((layout.DROP, command.queue, command.partition), index)
