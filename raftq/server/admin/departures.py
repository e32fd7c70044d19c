"""Operations on queues that move between clusters, other than the copy itself."""

from typing import Any

import msgspec

from raftq import levels
from raftq.errors import InvalidArgument
from raftq.metadata import commands
from raftq.metadata.partition_moves import is_import_of
from raftq.placement.federation import Destination
from raftq.queue.config import QueueConfig
from raftq.server.admin.fan_out import FanOut
from raftq.server.admin.metadata_proposer import MetadataProposer
from raftq.server.routing.answering import answer_map
from raftq.server.routing.operations import Operations
from raftq.server.routing.request import Request
from raftq.server.routing.router import Router
from raftq.wire import operations as ops


def destination_of(given: Any) -> Destination | None:
    """Raises: InvalidArgument."""
    try:
        return None if given is None else msgspec.convert(given, Destination)
    except msgspec.ValidationError as error:
        raise InvalidArgument(f"destination: {error}") from error


class DepartureOperations:
    """All run on the leader of group 0."""

    def __init__(self, router: Router, operations: Operations, proposer: MetadataProposer) -> None:
        self._router = router
        self._proposer = proposer
        operations.register(ops.QUEUE_DEPARTURE, proposer.when_current(self._departure))
        operations.register(ops.CLOSE_QUEUE, proposer.when_current(self._close))
        operations.register(ops.CONFIGURE_IMPORT, proposer.when_current(self._configure))

    def _departure(self, request: Request[ops.QueueDeparture], fields: ops.GetDeparture) -> None:
        metadata = self._router.metadata()
        row = metadata.departures.get(fields["id"])
        found = ops.QueueDeparture(destination=None, has_left=False, move=0, is_fenced=False)
        if row is not None and row.name == fields["name"]:
            found["destination"] = msgspec.to_builtins(row.destination)
            found["has_left"], found["move"] = row.has_left, row.move
        export = metadata.partition_move(found["move"])
        if export is None or export.phase != "copying" or not fields.get("probe"):
            request.answer_map(found)
            return

        def counted(replies: list[ops.ReadyParts]) -> ops.QueueDeparture:
            return found | {"is_fenced": any(each["ready"] for each in replies)}

        groups = sorted({part.source for part in export.parts})
        parts = [ops.GROUP_MOVE_READY(group=group, move=export.move) for group in groups]
        FanOut(self._router).respond(request, parts, counted)

    def _close(self, request: Request[ops.Empty], fields: ops.CloseQueue) -> None:
        destination = destination_of(fields.get("destination"))
        command = commands.CloseQueue(fields["name"], fields["id"], destination)
        self._proposer.propose(request, commands.encode(command), answer_map(request, lambda _: {}))

    def _configure(self, request: Request[ops.Empty], fields: ops.ConfigureImport) -> None:
        metadata = self._router.metadata()
        queue, number = metadata.queue_by_id(fields["id"]), fields["id"]
        rows = [each for each in metadata.partition_moves() if is_import_of(each, number)]
        if queue is None or not rows or rows[-1].phase != "copying":
            request.answer_map({})  # A late request must not undo a later update.
            return
        old, new = QueueConfig.from_map(queue.config), QueueConfig.from_map(fields["config"])
        if new.differs_in_order(old) or new.encrypted != old.encrypted:
            raise InvalidArgument(
                f"the configuration is not one that queue {queue.name!r} can have"
            )
        is_recorded = levels.FORWARDING_USERS.at(metadata.level) and request.user_id
        user = request.user_id if is_recorded and new.dead_letter_queue else msgspec.UNSET
        if new.dead_letter_queue == old.dead_letter_queue:
            user = msgspec.UNSET
        command = commands.UpdateQueue(queue.name, new.to_map(), queue.version, user)

        def applied(_: object) -> bool:
            current = self._router.metadata().queue_by_id(number)
            if current is None or current.state == "active":
                request.answer_map({})
            return request.is_answered

        self._proposer.propose_queue(request, commands.encode(command), applied)
