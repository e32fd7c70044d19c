"""Serves the requests that a moved partition's former group relays to its present one.

A client's session stays in the former group. Here a *guest session* stands in for it, and owns its
deliveries in that partition. These operations open a guest, report what it has received, abort its
transaction and requeue its messages.
"""

from typing import Final

from raftq.base.ids import PartitionNumber
from raftq.base.wire import operations as ops
from raftq.base.wire import requests
from raftq.broker.queue import commands
from raftq.broker.queue.commands import CommandSender
from raftq.broker.queue.commands.move import OpenGuest, encode_open_guest
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.replies import SessionOpened
from raftq.broker.server.handlers.delivered_batches import OpenBatches, only_delivered
from raftq.broker.server.handlers.relay.sending import RequestRelay
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.subscriptions.upkeep import SubscriptionUpkeep
from raftq.errors import Busy, InvalidArgument, RaftqError

_NO_ITEM: Final = ("default", 0, 0, 1)
"""A nack needs an item. No delivery has the id 0."""


class GuestOperations:
    """Handles `open_guest`, `survey_guests`, `abort_as_guest` and `release_guests`."""

    def __init__(self, relay: RequestRelay, upkeep: SubscriptionUpkeep) -> None:
        self._upkeep = upkeep
        self._relay = relay
        self._recent = OpenBatches()

    @serves(ops.OPEN_GUEST)
    async def _open(self, call: ServerCall, fields: ops.OpenGuest) -> ops.GuestOpened:
        # `origin` identifies the session's own group. `attachment` numbers its connection, to fence older ones.
        command = OpenGuest(
            fields["queue"], fields["partition"], fields["origin"], fields["session"],
            fields["attachment"], fields["owner"],
        )  # fmt: skip
        opened = await call.propose(encode_open_guest(command), SessionOpened)
        return {"attachment": call.machine.attachment(opened.session) or 0}

    @serves(ops.SURVEY_GUESTS)
    async def _report(self, call: ServerCall, fields: ops.SurveyGuests) -> ops.GuestSurvey:
        group, machine = call.group, call.machine
        queue, name = fields["queue"], fields["subscription"]
        asked = frozenset(fields["partitions"])
        for number in fields["partitions"]:
            error = machine.unavailable(queue, number)
            if error is not None and not error.retriable:
                call.fail(error)
        sessions = [each.id for each in machine.guests_of(fields["origin"], fields["session"])]
        if fields["origin"] == self._relay.origin(group):
            sessions.append(fields["session"])
        received = tuple(
            delivery
            for session in sessions
            for delivery in machine.received(session, fields["number"])
            if (delivery.queue, delivery.subscription) == (queue, name)
        )
        hosted = [each.number for each in machine.partitions_of(queue) if each.number in asked]
        # The partitions in which the subscription must first be created or renewed.
        missing = hosted if self._upkeep.needs(group, queue, name) else []
        delivered = []
        if received:
            # A node asks this, for a user who may have a grant on only the subscription.
            reply = only_delivered(group, received, self._recent, call.context.metadata.name_of(queue))
            delivered = requests.encode_delivered(reply, with_failures=True)
        return {
            "hosted": hosted,
            "ready": [each for each in machine.ready_in(queue, name) if each in asked],
            "missing": missing,
            "delivered": b"".join(delivered),
        }

    @serves(ops.ABORT_AS_GUEST)
    async def _abort(self, call: ServerCall, fields: ops.AbortAsGuest) -> ops.Aborted:
        """Abort a transaction by a nack under its command number, so that no attempt at it can be applied later."""
        queue, partition = fields["queue"], fields["partition"]
        by = CommandSender(fields["session"], fields["attachment"], fields["number"], fields["wanted"])
        owners = call.machine.owners
        allowed = (0, owners.session(fields["session"]))
        items = [
            (queue, partition, *each)
            for each in fields["items"]
            if owners.delivery(queue, partition, *each[:2]) in allowed
        ]
        items = items or [(queue, partition, *_NO_ITEM)]
        try:
            await call.propose(commands.encode_nack(by, items, count=False))
        except InvalidArgument:  # The number is taken.
            return {"aborted": False}
        return {"aborted": True}

    @serves(ops.RELEASE_GUESTS)
    async def _requeue(self, call: ServerCall, fields: ops.ReleaseGuests) -> ops.Empty:
        attachment, goodbye = fields["attachment"], fields["goodbye"]
        requeues = [
            call.submit(commands.encode_release(guest.id, attachment, goodbye=goodbye))
            for guest in call.machine.guests_of(fields["origin"], fields["session"])
        ]
        for requeue in requeues:
            if isinstance(error := await requeue, RaftqError):
                raise error
            _check_not_moving(call.machine, fields)
        if not requeues:
            _check_not_moving(call.machine, fields)
        return {}


def _check_not_moving(machine: QueueMachine, fields: ops.ReleaseGuests) -> None:
    """Refuse with Busy if one of the partitions is moving on, and has taken its guests along."""
    for queue, partition in fields["partitions"]:
        if isinstance(error := machine.unavailable(queue, PartitionNumber(partition)), Busy):
            raise error
