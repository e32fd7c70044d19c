"""Runs a change of a subscription: it surveys the queue's groups, takes the planned step, and repeats."""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

from raftq import levels
from raftq.errors import (
    RETRY_SOON_SECONDS,
    Busy,
    InvalidArgument,
    NoQuorum,
    QueueNotFound,
    RaftqError,
)
from raftq.host import Group
from raftq.ids import QueueId
from raftq.metadata import Queue
from raftq.queue.administration.operations import still_joining
from raftq.queue_options import SubscriptionSpec
from raftq.server.compat.subscriptions import change_directly
from raftq.server.context import NodeContext
from raftq.server.routing.calls import Calls, whole_error
from raftq.server.routing.dispatcher import serves
from raftq.server.routing.fan_out import by_group
from raftq.server.routing.locks import Locks
from raftq.server.routing.server_call import ServerCall
from raftq.server.subscriptions import plan
from raftq.server.subscriptions.plan import Copy, Step
from raftq.wire import operations as ops
from raftq.wire.errors import WIRE_ERRORS, NotLeader, WireError

_STEPS_MAX: Final = 8
"""A change takes at most five steps, unless another coordinator interferes."""


async def change_subscription(
    context: NodeContext,
    cluster: Calls,
    queue_id: QueueId,
    goal: ops.SubscriptionGoal,
    spec: SubscriptionSpec,
    starts: Sequence[str | int] = (),
) -> None:
    """The one way to create or delete a subscription. By default it starts at the earliest message.

    Raises: RaftqError.
    """
    queue = _queue(context, queue_id)
    change = ops.ChangeSubscription(
        group=queue.groups[0], queue=queue_id, goal=goal, spec=spec,
        starts=list(starts) or ["earliest"] * len(queue.groups),
    )  # fmt: skip
    is_queue_wide = levels.QUEUE_WIDE_SUBSCRIPTIONS.at(context.host.identity.level)
    if goal == "complete" and not is_queue_wide:
        raise ended_error(queue_id, spec.name)
    check_reachable(cluster, queue, spec.name)
    try:
        if is_queue_wide:
            await cluster.gather([ops.CHANGE_SUBSCRIPTION(**change)])
        else:
            await change_directly(cluster, queue, change, range(len(queue.groups)))
    except NotLeader:
        raise _leaderless_error(queue_id, spec.name) from None


def check_reachable(cluster: Calls, queue: Queue, name: str) -> None:
    """Raises: NoQuorum if a change of the subscription would have to wait for a leader."""
    if not cluster.can_reach(queue.groups):
        raise _leaderless_error(queue.queue, name)


def _leaderless_error(queue: QueueId, name: str) -> NoQuorum:
    return NoQuorum(
        f"creating or deleting subscription {name!r} needs every group of queue "
        f"{queue}, and one has no leader; see `raftq cluster status`"
    )


def ended_error(queue: QueueId, name: str) -> InvalidArgument:
    return InvalidArgument(
        f"the subscription {name!r} of queue {queue} has ended; subscribe again to continue"
    )


def _queue(context: NodeContext, queue_id: QueueId) -> Queue:
    metadata = context.metadata.machine
    if metadata is not None and (queue := metadata.queue_by_id(queue_id)) is not None:
        return queue
    if metadata is not None and metadata.was_deleted(queue_id):
        raise QueueNotFound(f"queue {queue_id} was deleted")
    raise Busy(f"queue {queue_id} is being created", retry_after=RETRY_SOON_SECONDS)


class SubscriptionCoordinator:
    """Runs one change at a time for each subscription, so that they do not fence each other."""

    def __init__(self, renew: Callable[[Group, QueueId, str], Awaitable[None]]) -> None:
        self._renew = renew
        self._locks = Locks[tuple[QueueId, str]]()

    @serves(ops.CHANGE_SUBSCRIPTION)
    async def _change(self, call: ServerCall, fields: ops.ChangeSubscription) -> ops.Empty:
        change = _Change(call, fields)
        key = (fields["queue"], change.spec.name)
        if self._locks.is_held(key):
            await change.survey()  # While a group is down, retries must not pile up at the lock.
        async with self._locks.hold(key):
            try:
                await change.run(fields["goal"])
            except RaftqError as error:
                if isinstance(error, Busy | NoQuorum) or not change.token:
                    raise
                with suppress(*WIRE_ERRORS):  # One partition has refused: undo it in the others.
                    await change.run("recover")
                raise
            if fields["goal"] == "create":  # An existing one may have been about to expire.
                await self._renew(call.group, *key)
        return {}


class _Change:
    def __init__(self, call: ServerCall, fields: ops.ChangeSubscription) -> None:
        self._cluster = call.cluster
        self._entropy = call.context.environment.entropy
        self._fields = fields
        self._queue = _queue(call.context, fields["queue"])
        self.spec = SubscriptionSpec(*fields["spec"])
        self.token = 0
        """0 before the first step."""
        count = len(self._queue.groups)
        if len(fields["starts"]) != count:
            raise Busy("partitions are being added to the queue", retry_after=RETRY_SOON_SECONDS)
        self._parts = [
            ops.OfCopies(**part, count=count, subscription=self.spec.name)
            for part in by_group(self._queue)
        ]

    async def survey(self) -> list[ops.SubscriptionSurvey]:
        return await self._cluster.gather([ops.SURVEY_SUBSCRIPTION(**part) for part in self._parts])

    async def run(self, goal: ops.SubscriptionGoal) -> None:
        for _ in range(_STEPS_MAX):
            surveys = await self.survey()
            copies = [Copy(*row) for survey in surveys for row in survey["copies"]]
            is_idle = all(survey["is_idle"] for survey in surveys)
            self._check(goal, {each.state for each in copies})
            if (step := plan.next_step(copies, goal, self.token, is_idle=is_idle)) is None:
                return
            full = [
                Copy(*row)
                for survey in surveys
                if not survey["can_mark"]
                for row in survey["copies"]
            ]
            step, unmarked = plan.split(step, full)
            if unmarked:
                await change_directly(self._cluster, self._queue, self._fields, unmarked)
                continue
            if not self.token or any(each.token not in {0, self.token} for each in copies):
                # A cursor only moves forward.
                self.token = max(each.token for each in copies) + 1 + self._entropy.bits(40)
            # An earlier release may have left it in only some partitions. Its settings stay.
            known = (SubscriptionSpec(*row) for survey in surveys for row in survey["specs"])
            await self._take(step, next(known, self.spec))
            if step.action == "confirm":
                return
        raise Busy(f"subscription {self.spec.name!r} keeps changing; retry", outcome="unknown")

    def _check(self, goal: ops.SubscriptionGoal, states: set[ops.CopyState]) -> None:
        if goal == "complete" and states <= {"absent", "deleting"}:
            raise ended_error(self._queue.queue, self.spec.name)
        if goal in {"create", "complete"} and "joining" in states and "absent" not in states:
            raise still_joining(self._queue.queue, self.spec.name)

    async def _take(self, step: Step, spec: SubscriptionSpec) -> None:
        requests = []
        for part in self._parts:
            copies = [c for c in step.copies if self._queue.groups[c.partition] == part["group"]]
            if numbers := [each.partition for each in copies]:
                request = ops.STEP_SUBSCRIPTION(
                    **(part | {"partitions": numbers}), action=step.action, copies=[*copies],
                    token=self.token, spec=spec, starts=[self._fields["starts"][n] for n in numbers],
                )  # fmt: skip
                requests.append(request)
        for result in await self._cluster.each(requests):
            if isinstance(result, WireError):
                raise whole_error(result, may_have_effect=isinstance(result, Busy))
