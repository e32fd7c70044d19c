"""Declares the RPCs with which workers learn of the deaths in the subscription "default" that none has reported."""

from typing import Annotated, Final, TypedDict

from raftq.base import levels
from raftq.base.ids import GroupId, QueueId
from raftq.base.limits import KIB, OFFSET_MAX
from raftq.base.wire.operations.declaration import U32_MAX, Empty, Field, Operation, PartitionField, Positive
from raftq.base.wire.operations.queues import Letter, QueueRequest

DEATHS_MAX: Final = 100
CLAIM_SECONDS: Final = 15.0

_KnownId = Annotated[QueueId, Field(low=1, high=U32_MAX)]
_Offset = Annotated[int, Field(high=OFFSET_MAX)]
_Deaths = Annotated[list[Annotated[list[int], "offset, died_at"]], Field(high=DEATHS_MAX)]


class FindDeaths(QueueRequest):
    forwarded: bool
    partition: PartitionField
    start: _Offset
    reporter: Positive


class UnreportedDeath(Letter):
    """A dead letter with the position at which it died. `stored_at` is its offset in the listed partition."""

    stored_at: int


class DeathPage(TypedDict):
    id: QueueId
    letters: list[UnreportedDeath]
    stop: int
    pending: bool


class UnreportedDeaths(DeathPage):
    partitions: int
    forwarded_partitions: int


UNREPORTED_DEATHS = Operation(
    "unreported_deaths", FindDeaths, UnreportedDeaths, "receive", needs=levels.DEATH_REPORTS, page_bytes=512 * KIB
)
"""The unreported dead letters among the offsets [`start`, `stop`) of a partition. `stop` equals `start` if there
is nothing to report. With `forwarded`, the partition is one of the queue's dead-letter queue, of which the caller
gets only this queue's dead letters. `id` is that of the listed queue. A page with letters claims the partition for
`reporter`, a random id, for 15 s. `pending` means that another has the claim, or that letters are being forwarded."""


class ReportDeaths(FindDeaths):
    id: _KnownId
    stop: _Offset
    reported: _Deaths
    left: _Deaths
    keeps_claim: bool


REPORT_DEATHS = Operation("report_deaths", ReportDeaths, Empty, "receive", needs=levels.DEATH_REPORTS)
"""Records that the letters of a page are `reported`, except those that are `left`. It ends the claim, or with
`keeps_claim` renews it."""


class AnnounceDeath(QueueRequest):
    id: _KnownId
    partition: PartitionField
    offset: _Offset


ANNOUNCE_DEATH = Operation(
    "announce_death", AnnounceDeath, Empty, "receive", "partition leader", needs=levels.DEATH_REPORTS
)
"""Counts the next death of a message as reported."""


class OfDeaths(TypedDict):
    """`source` is the queue that has forwarded the dead letters to this partition, or 0 for its own."""

    group: GroupId
    queue: QueueId
    partition: int
    source: QueueId
    reporter: int


class GetDeaths(OfDeaths):
    start: int


class RecordDeaths(OfDeaths):
    command: bytes
    keeps_claim: bool


GROUP_DEATHS = Operation(
    "group_deaths", GetDeaths, DeathPage, "node", "partition leader", linearizable=True, page_bytes=512 * KIB
)
"""The leader's part of `unreported_deaths`."""
GROUP_REPORT_DEATHS = Operation("group_report_deaths", RecordDeaths, Empty, "node", "partition leader")
"""The leader's part of `report_deaths`."""
