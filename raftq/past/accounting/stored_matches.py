"""Checks what a filtered subscription has got, or was denied, of the messages that were stored before it asked.

The books have no headers of such messages, and their batches may be in an earlier interval of the log. So the
books only record the state machine's verdicts, and a second pass compares them with the stored batches.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, Final

from raftq.base.batch import Batch, decode_headers
from raftq.base.endings import FILTERED, FOREIGN
from raftq.base.reserved_names import RETURNED_HEADER
from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.errors import ProtocolError
from raftq.past.accounting.filters import ValuesByHeader, wants
from raftq.past.accounting.step import BALANCE, Violation

WANTED: Final = "wanted"
UNWANTED: Final = "unwanted"
"""Not repeated by a seek, which is right for a filtered message and for a foreign one."""
_IF_WRONG: Final = {
    WANTED: "were taken from the stored ones, but do not match the filter",
    UNWANTED: "are retained and match the filter, but the seek did not repeat them",
    FILTERED: "were passed over among the stored ones, but match the filter",
    FOREIGN: "were passed over among the stored ones, but have not returned to another subscription",
}


@dataclass(slots=True, eq=False)
class Verdicts:
    """What has become of the stored messages of one partition for one start or seek of a subscription."""

    queue: int
    partition: int
    arrival: int
    """Tells the partition's batches from those of its earlier times in the group."""
    subscription: str
    filter: ValuesByHeader
    offsets: dict[str, RangeSet] = field(default_factory=dict)
    """By `WANTED`, `UNWANTED`, "filtered" or "foreign"."""

    def add(self, verdict: str, start: int, stop: int) -> None:
        self.offsets.setdefault(verdict, RangeSet()).include(start, stop)

    @property
    def messages(self) -> int:
        return sum(each.count() for each in self.offsets.values())

    def plain(self) -> list[Any]:
        offsets = {verdict: list(each) for verdict, each in self.offsets.items()}
        return [self.queue, self.partition, self.arrival, self.subscription, self.filter, offsets]

    @classmethod
    def from_plain(cls, values: list[Any]) -> "Verdicts":
        *head, offsets = values
        verdicts = cls(*head)
        verdicts.offsets = {verdict: union(ranges) for verdict, ranges in offsets.items()}
        return verdicts

    def concerns(self, start: int, stop: int) -> int:
        """How many messages in the range have a verdict."""
        return sum(each.count_between(start, stop) for each in self.offsets.values())

    def violations(self, base: int, batch: Batch) -> Iterator[Violation]:
        """Compare the verdicts with the stored batch at offset `base`."""
        try:
            encoded = batch.encoded_headers()
        except ProtocolError:
            encoded = [b""] * batch.header.count
        for verdict, offsets in self.offsets.items():
            own = _members(offsets.covered(base, base + len(encoded)))
            wrong = [offset for offset in own if not self._is_right(verdict, encoded[offset - base])]
            for start, stop in union((offset, offset + 1) for offset in wrong):
                text = f"{stop - start} messages {_IF_WRONG[verdict]}"
                yield Violation(BALANCE, self.queue, self.partition, self.subscription, start, text)

    def _is_right(self, verdict: str, encoded: bytes) -> bool:
        try:
            headers = decode_headers(encoded)
        except ProtocolError:
            headers = {}
        marker = headers.get(RETURNED_HEADER)
        is_foreign = isinstance(marker, str) and " ".join(marker.split(" ")[1:-1]) != self.subscription
        if verdict == FOREIGN or (verdict == UNWANTED and is_foreign):
            return is_foreign
        return wants(self.filter, headers) == (verdict == WANTED)


def _members(ranges: Iterable[tuple[int, int]]) -> Iterator[int]:
    return (offset for start, stop in ranges for offset in range(start, stop))
