"""Declares the RPCs between nodes that keep a consumer's session working after a partition has moved.

A session belongs to one Raft group. When a partition moves to another group, a *guest* session there stands
in for it, and owns its deliveries of that partition. `attachment` counts a session's connections, and fences
older ones.
"""

from typing import Annotated, TypedDict

from raftq.base.ids import GroupId, PartitionNumber, QueueId, SessionId
from raftq.base.wire.operations.declaration import Empty, Operation


class OfGuests(TypedDict):
    """`origin` identifies the group of the client's `session`."""

    group: GroupId
    origin: int
    session: SessionId


class OpenGuest(OfGuests):
    queue: QueueId
    partition: PartitionNumber
    attachment: int
    owner: int


GuestOpened = TypedDict("GuestOpened", {"attachment": int})
OPEN_GUEST = Operation("open_guest", OpenGuest, GuestOpened, "node", "group leader")
"""Opens the guest that stands in for a session in a moved partition, or raises its attachment."""


class SurveyGuests(OfGuests):
    queue: QueueId
    subscription: str
    partitions: list[PartitionNumber]
    number: int


class GuestSurvey(TypedDict):
    hosted: list[PartitionNumber]
    ready: list[PartitionNumber]
    missing: list[PartitionNumber]
    delivered: bytes


SURVEY_GUESTS = Operation("survey_guests", SurveyGuests, GuestSurvey, "node", "group leader")
"""Which of the partitions are in service, have messages ready, and lack the subscription. `delivered` is empty,
or the body of a DELIVERED with the messages of the receive with this number that are still in flight to the
session's guests."""


class AbortAsGuest(TypedDict):
    group: GroupId
    queue: QueueId
    partition: PartitionNumber
    session: SessionId
    attachment: int
    number: int
    wanted: int
    items: list[Annotated[tuple[str, int, int, int], "subscription, delivery, start, stop"]]


Aborted = TypedDict("Aborted", {"aborted": bool})
ABORT_AS_GUEST = Operation("abort_as_guest", AbortAsGuest, Aborted, "node", "group leader")
"""Requeues a transaction's messages under its number, unless the guest `session` has committed it."""


class ReleaseGuests(OfGuests):
    attachment: int
    goodbye: bool
    partitions: list[Annotated[tuple[QueueId, PartitionNumber], "queue, partition"]]


RELEASE_GUESTS = Operation("release_guests", ReleaseGuests, Empty, "node", "group leader", linearizable=True)
"""`release` for the session's guests. Afterwards it fails with Busy if one of `partitions` is moving."""
