"""The operations on guest sessions that a partition's present group serves for its former ones."""

from functools import partial
from typing import Final

from raftq.errors import Busy, InvalidArgument, RaftqError
from raftq.host import Group, LogPosition
from raftq.ids import Partition
from raftq.queue import commands
from raftq.queue.commands.move import OpenGuest, encode_open_guest
from raftq.queue.replies import SessionOpened
from raftq.server.context import machine_of
from raftq.server.handlers.delivered_batches import OpenBatches, stored
from raftq.server.handlers.relay.imported import release_imported
from raftq.server.handlers.relay.sending import Relay
from raftq.server.routing.answering import answer_map, answer_with
from raftq.server.routing.operations import Operations
from raftq.server.routing.request import Request
from raftq.wire import operations as ops
from raftq.wire import requests

_NO_ITEM: Final = ("default", 0, 0, 1)
"""A nack needs an item. No delivery has the id 0."""


class GuestOperations:
    """Handles `open_guest`, `survey_guests`, `abort_as_guest`, `release_guests` and `release_imported`."""

    def __init__(self, relay: Relay, operations: Operations) -> None:
        self._relay = relay
        self._router = relay.router
        self._recent = OpenBatches()
        operations.register(ops.OPEN_GUEST, self._open)
        operations.register(ops.SURVEY_GUESTS, self._survey)
        operations.register(ops.ABORT_AS_GUEST, self._abort)
        operations.register(ops.RELEASE_GUESTS, self._release)
        operations.register(ops.RELEASE_IMPORTED, partial(release_imported, relay))

    def _open(self, request: Request[ops.GuestOpened], fields: ops.OpenGuest) -> None:
        if (group := self._router.lead_or_forward(request, fields["group"])) is None:
            return

        def opened(reply: object) -> ops.GuestOpened:
            assert isinstance(reply, SessionOpened)
            return {"attachment": machine_of(group).attachment(reply.session) or 0}

        command = OpenGuest(
            fields["queue"], fields["partition"], fields["origin"], fields["session"],
            fields["attachment"], fields["owner"],
        )  # fmt: skip
        group.propose(encode_open_guest(command), b"", answer_map(request, opened), reserve=True)

    def _survey(self, request: Request[ops.GuestSurvey], fields: ops.SurveyGuests) -> None:
        if (group := self._router.lead_or_forward(request, fields["group"])) is None:
            return
        machine, queue, name = machine_of(group), fields["queue"], fields["subscription"]
        asked = frozenset(fields["partitions"])
        for number in fields["partitions"]:
            error = machine.unavailable(queue, number)
            if error is not None and not error.retriable:
                request.fail(error)
                return
        sessions = [each.id for each in machine.guests_of(fields["origin"], fields["session"])]
        if fields["origin"] == self._relay.origin(group):
            sessions.append(fields["session"])
        held = tuple(
            delivery
            for session in sessions
            for delivery in machine.received(session, fields["number"])
            if (delivery.queue, delivery.subscription) == (queue, name)
        )
        hosted = [each.number for each in machine.partitions_of(queue) if each.number in asked]
        missing = [each for each in machine.not_subscribed(queue, name) if each in asked]
        delivered = requests.encode_delivered(stored(group, held, self._recent)) if held else []
        request.answer_map(
            {
                "hosted": hosted,
                "ready": [each for each in machine.ready_in(queue, name) if each in asked],
                "missing": missing,
                "delivered": b"".join(delivered),
            }
        )

    def _abort(self, request: Request[ops.Aborted], fields: ops.AbortAsGuest) -> None:
        """The nack uses up the transaction's number, so no attempt at it can be applied later."""
        if (group := self._router.lead_or_forward(request, fields["group"])) is None:
            return
        queue, partition = fields["queue"], fields["partition"]
        by = (fields["session"], fields["attachment"], fields["number"], fields["wanted"])
        owners = machine_of(group).owners
        allowed = (0, owners.session(fields["session"]))
        items = [
            (queue, partition, *each)
            for each in fields["items"]
            if owners.delivery(queue, partition, *each[:2]) in allowed
        ]
        items = items or [(queue, partition, *_NO_ITEM)]

        def done(reply: object, _position: LogPosition | None) -> None:
            is_taken = isinstance(reply, InvalidArgument)
            if isinstance(reply, RaftqError) and not is_taken:
                request.fail(reply)
            else:
                request.answer_map({"aborted": not is_taken})

        group.propose(commands.encode_nack(*by, items, count=False), b"", done, reserve=True)

    def _release(self, request: Request[ops.Empty], fields: ops.ReleaseGuests) -> None:
        if (group := self._router.lead_or_forward(request, fields["group"])) is None:
            return
        left = 0

        def released(reply: object, _position: LogPosition | None) -> None:
            nonlocal left
            left -= 1
            if request.is_answered:
                return
            if error := reply if isinstance(reply, RaftqError) else _moving(group, fields):
                request.fail(error)
            elif left <= 0:
                request.answer_map({})

        def release(_reply: object, _position: LogPosition) -> None:
            nonlocal left
            guests = machine_of(group).guests_of(fields["origin"], fields["session"])
            left = len(guests)
            for guest in guests:
                attachment, goodbye = fields["attachment"], fields["goodbye"]
                header = commands.encode_release(guest.id, attachment, goodbye=goodbye)
                group.propose(header, b"", released, reserve=True)
            if not guests:
                released(None, None)

        group.read(answer_with(request, release))


def _moving(group: Group, fields: ops.ReleaseGuests) -> Busy | None:
    """The error if one of the partitions has taken its guests elsewhere."""
    for queue, partition in fields["partitions"]:
        if isinstance(error := machine_of(group).unavailable(queue, Partition(partition)), Busy):
            return error
    return None
