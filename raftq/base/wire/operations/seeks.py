"""Declares the RPCs that move a subscription of a log back or forth."""

from typing import Annotated, Any, NotRequired, TypedDict

from raftq.base import levels
from raftq.base.wire.operations.declaration import Field, Operation, PartitionField, Positive
from raftq.base.wire.operations.internal import OfCopies
from raftq.base.wire.operations.queues import OfSubscription

_Target = Annotated[tuple[int, int], "partition, offset"]


class SeekSubscription(OfSubscription):
    to: Annotated[str | int | dict[str, int], Field("start")]
    call: Positive
    partition: NotRequired[PartitionField | None]
    force: NotRequired[bool | None]
    dry_run: NotRequired[bool | None]


class SeekOutcome(TypedDict):
    targets: list[_Target]
    repeated: int
    skipped: int
    dead: int
    fits: bool


SEEK = Operation("seek", SeekSubscription, SeekOutcome, "manage", "all group leaders", needs=levels.SEEKS)
"""Moves the subscription in every partition, or only in `partition`, and responds once it delivers again. An offset
needs its `partition` if there are several. `call` is a random number that retries repeat, so that they move nothing
twice. A target of 0 is the earliest message. Only a dry run can report that the seek `fits` no size limit, or that it
skips messages without `force`."""


class SurveySeek(OfCopies):
    moves: NotRequired[list[Annotated[tuple[int, int | None], "partition, offset"]]]
    checks_range: NotRequired[bool]


class SeekSurvey(SeekOutcome):
    copies: list[Annotated[tuple[int, int, int, bool], "partition, start, revision, is joining"]]
    order: NotRequired[list[Any]]
    matches: NotRequired[list[Annotated[tuple[int, int, int, int], "partition, counted to, messages, bytes"]]]


SURVEY_SEEK = Operation("survey_seek", SurveySeek, SeekSurvey, "node", "group leader", linearizable=True)
"""The partitions that have the subscription, each with its last seek, and the `order` that partition 0 has recorded.
It also says what the `moves` would do, where a null offset is the end. It fails with Busy if a copy is pending or the
queue has grown, and with `checks_range` if an offset is not retained. In a queue with a size limit, `matches` counts
what a filter matches from the offset on."""
