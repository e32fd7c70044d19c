"""The operations with which a mirror writes the partitions of a standby queue."""

from functools import partial
from typing import Final

from raftq.errors import Busy, InvalidArgument, QueueNotFound
from raftq.ids import Partition
from raftq.limits import KIB, SECOND
from raftq.queue.commands import move
from raftq.queue.machine import QueueMachine
from raftq.queue.moving.standby import run_has_ended
from raftq.queue.state.standby import Standby
from raftq.queue.state.transit import Transit
from raftq.server.admin.move_steps import Step
from raftq.server.admin.partition_import import PartitionImport
from raftq.server.context import NodeContext, machine_of
from raftq.server.routing.answering import answer_map
from raftq.server.routing.operations import Operations
from raftq.server.routing.request import Request
from raftq.server.routing.router import Router
from raftq.wire import operations as ops

_SAVED_AT_ONCE_BYTES: Final = 16 * KIB
"""A smaller state is decoded by SAVE itself, which saves a commit."""
_CONFIRM_MICROS: Final = 2 * SECOND
"""Until then the next SAVE is likely to say which generation is committed."""


class StandbyPartitions:
    """Runs on the leaders of the standby's groups."""

    def __init__(
        self, context: NodeContext, router: Router, operations: Operations, imports: PartitionImport
    ) -> None:
        self._context = context
        self._router = router
        self._imports = imports
        self._confirming: set[move.Move] = set()
        operations.register(ops.FOLLOW_PARTITION, self._follow)
        operations.register(ops.STANDBY_BATCHES, self._batches)
        operations.register(ops.STAGE_STATE, self._stage)
        operations.register(ops.SAVE_STATE, self._save)
        context.events.tick.listen(lambda _: self.confirm_committed())

    def _lead(self, request: Request, fields: ops.InMove) -> Step | None:
        """None if the request was forwarded or answered. The group knows which runs have ended.

        Raises: Busy, InvalidArgument, ProducerFenced.
        """
        if (group := self._router.lead_or_forward(request, fields["group"])) is None:
            return None
        metadata, key = self._router.metadata(), (fields["queue"], Partition(fields["partition"]))
        row, host = metadata.standbys.get(key[0]), metadata.group_of(*key)
        if metadata.was_deleted(key[0]):
            request.fail(QueueNotFound(f"standby queue {key[0]} was deleted"))
            return None
        if host is None or (row is not None and row.run < fields["move"]):
            raise Busy("this node does not know the mirror's run yet", retry_after=0.02)
        if row is None or host != group.group:
            raise InvalidArgument(f"queue {key[0]} has no standby partition in group {group.group}")
        if row.move or row.run > fields["move"]:
            raise run_has_ended(key[0])
        return Step(group, move.Move(move.FOLLOW, *key, fields["move"], is_external=True))

    def _follow(self, request: Request[ops.FollowedPartition], fields: ops.FollowPartition) -> None:
        if (step := self._lead(request, fields)) is None:
            return

        def followed(_: object) -> ops.FollowedPartition:
            transit, standby = _standby(step)
            return {
                "copied": transit.copied,
                "last_batch": standby.last_batch,
                "generation": standby.committed,
                "log_time": step.group.raft.log_time(),
            }

        command = step.command._replace(origin=fields["committed"], stream=fields["source_queue"])
        step.group.propose(move.encode_move(command), b"", answer_map(request, followed))

    def _batches(self, request: Request[ops.ImportProgress], fields: ops.ImportBatches) -> None:
        if (step := self._lead(request, fields)) is not None:
            self._imports.append(request, step, _standby(step)[0], fields)

    def _stage(self, request: Request[ops.StagedState], fields: ops.StageState) -> None:
        if (step := self._lead(request, fields)) is not None:
            command = step.command._replace(
                action=move.STAGE,
                origin=fields["base"],
                stream=fields["generation"],
                position=fields["position"],
            )
            done = answer_map(request, lambda _: {"log_time": step.group.raft.log_time()})
            step.group.propose(move.encode_move(command), fields["data"], done)

    def _save(self, request: Request[ops.SavedState], fields: ops.SaveState) -> None:
        if (step := self._lead(request, fields)) is None:
            return

        def saved(_: object) -> ops.SavedState:
            standby = _standby(step)[1]
            numbers = [each.number for each in standby.saved]
            is_staged = standby.incoming and standby.incoming.number == fields["generation"]
            if fields["generation"] not in numbers and not is_staged:
                raise InvalidArgument(f"generation {fields['generation']} was not staged")
            return {"saved": fields["generation"] in numbers}

        incoming = _standby(step)[1].incoming
        is_quick = incoming is None or incoming.loaded or incoming.size <= _SAVED_AT_ONCE_BYTES
        command = step.command._replace(
            action=move.SAVE if is_quick else move.PREPARE,
            origin=fields["committed"],
            stream=fields["generation"],
            position=fields["compares"],
            shift=fields["shift"],
        )
        body = fields["arrived"].encode()
        step.group.propose(move.encode_move(command), body, answer_map(request, saved))

    def confirm_committed(self) -> None:
        """Lets retention advance in partitions that have stopped changing. Called a few times a second."""
        metadata = self._context.metadata.machine
        rows = metadata.standbys if metadata else {}
        for group in self._context.host.groups.values() if rows else ():
            if not group.leading or not isinstance(group.machine, QueueMachine):
                continue
            for each in list(group.machine.transits.values()):
                row, standby = rows.get(each.queue), each.standby
                if row is None or standby is None or len(standby.saved) < 2:
                    continue
                number = standby.saved[-1].number
                command = move.Move(move.CONFIRM, each.queue, each.number, each.move, True, number)
                is_due = each.since + _CONFIRM_MICROS <= group.raft.log_time()
                # Before its FOLLOW, a new run has committed nothing for this queue.
                if is_due and number <= row.generation and command not in self._confirming:
                    self._confirming.add(command)
                    done = partial(self._confirmed, command)
                    group.propose(move.encode_move(command), b"", done, reserve=True)

    def _confirmed(self, command: move.Move, _reply: object, _position: object) -> None:
        self._confirming.discard(command)


def _standby(step: Step) -> tuple[Transit, Standby]:
    """Raises: ProducerFenced."""
    transit = machine_of(step.group).transit(step.command.queue, step.command.partition)
    if transit is None or transit.standby is None or transit.move != step.command.move:
        raise run_has_ended(step.command.queue)
    return transit, transit.standby
