"""Runs a change of a subscription: it queries the queue's groups, takes the planned step, and repeats.

A change must reach all copies of the subscription, or none. While it runs, the copies are pending: each has a marker,
which holds the coordinator's fencing token. `change_plan.py` chooses the steps ("mark", "create", "confirm", "delete"
or "expire"), and `subscription_copies.py` takes them in each group.

A change has a goal: to "create", "delete" or "expire" the subscription, to "complete" one that some
partitions have, or to "recover" from an interrupted change.

Rules:

1. Every change of a queue runs on the leader of its first partition, and one at a time for each
   subscription. Concurrent changes would be safe, but would keep fencing each other.
2. A change begins only if every group responds. Otherwise it would leave pending copies, which stop the
   subscription's receives until the last group is back.
3. The goal "complete" never creates a subscription that no partition has. Otherwise a receive would
   bring back one that was deleted, with messages that it has acknowledged.
4. The receive of a client of 0.9.0 creates a subscription, but not one whose name has had a filter. Its consumer
   would get every message. The metadata records the name first, since partitions can be lost (`filter_checks.py`).
   The same holds for a user who may only receive from that subscription.
5. Programs subscribe at each start, and that must succeed for an existing subscription while a group is down. One
   confirmed copy suffices then, because it shows that the groups which do not respond have theirs too.
6. `unsubscribe` deletes a subscription that has messages only if it is forced (`check_no_backlog`).

A marker is a hidden cursor. Where groups cannot store another cursor, a subscription is completed or deleted with one
command for each partition, which is not atomic. A new subscription of several partitions is refused then, because a
failure would leave it in only some of them, and it would miss messages.
"""

from collections.abc import Awaitable, Callable, Container, Iterable, Sequence
from contextlib import suppress
from typing import Final

from raftq.base.filters.revisions import newest
from raftq.base.ids import GroupId, PartitionNumber, QueueId
from raftq.base.limits import MAX_CURSORS
from raftq.base.queue_options import SubscriptionSpec, may_have_had_filter
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import WIRE_ERRORS, NotLeader, WireError
from raftq.base.wire.refusals import backlog_refusal, missing_subscription
from raftq.broker.metadata import Queue
from raftq.broker.metadata.commands import UpdateQueue
from raftq.broker.queue.administration.operations import last_subscription, no_room_to_subscribe, still_joining
from raftq.broker.queue.commands import SESSIONLESS, encode_subscribe, encode_unsubscribe
from raftq.broker.queue.commands.core import encode_renew_subscription
from raftq.broker.queue.commands.subscription_commands import with_policy
from raftq.broker.server.context import NodeContext
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.node_calls import NodeCalls, by_group, each_partition, whole_error
from raftq.broker.server.routing.server_call import KeyedLocks, ServerCall
from raftq.broker.server.subscriptions import change_plan, filter_checks
from raftq.broker.server.subscriptions.change_plan import ChangeStep, SubscriptionCopy
from raftq.broker.server.subscriptions.filter_checks import check_not_federated, check_same_filter
from raftq.errors import RETRY_SOON_SECONDS, Busy, InvalidArgument, NoQuorum, QueueNotFound, RaftqError
from raftq.log.host import Group

_STEPS_MAX: Final = 8
"""A change takes at most five steps, unless another coordinator interferes."""


async def change_directly(
    cluster: NodeCalls, queue: Queue, change: ops.ChangeSubscription, partitions: Container[int]
) -> None:
    """Make the change in these partitions. Raises: WireError."""
    spec, goal = SubscriptionSpec.of_row(change["spec"]), change["goal"]

    def header(partition: PartitionNumber) -> bytes:
        if goal in {"create", "complete"}:
            subscribe = encode_subscribe(
                SESSIONLESS, queue=queue.queue, partition=partition, subscription=spec.name,
                start=change["starts"][partition], expires_us=spec.expires_us, filter=spec.filter,
            )  # fmt: skip
            return with_policy(subscribe, spec.policy)
        return encode_unsubscribe(
            SESSIONLESS, queue=queue.queue, partition=partition, subscription=spec.name,
            has_expired=goal == "expire",
        )  # fmt: skip

    if goal != "recover":
        # This read needs a quorum in every group.
        await cluster.gather([ops.GROUP_CURSORS(**p | {"partitions": []}) for p in by_group(queue)])
        requests = enumerate(each_partition(queue, header))
        await cluster.gather([request for number, request in requests if number in partitions], writes=True)


async def change_subscription(
    context: NodeContext,
    cluster: NodeCalls,
    queue_id: QueueId,
    goal: ops.SubscriptionGoal,
    spec: SubscriptionSpec,
    starts: Sequence[str | int] = (),
    *,
    is_implicit: bool = False,
) -> ops.Subscription:
    """Have the queue's coordinator run a change. This is the one way to create or delete a subscription.

    `starts` has the start of a new subscription in each partition; by default, the earliest message.
    `is_implicit` says that nobody who may choose its filter has asked for the change (rule 4).

    Raises: RaftqError.
    """
    queue = _queue(context, queue_id)
    partition_count = len(queue.groups)  # `groups` has the group of each partition, by its number.
    if not starts:
        starts = ["earliest"] * partition_count
    change = ops.ChangeSubscription(
        group=queue.groups[0], queue=queue_id, goal=goal, spec=spec.row(), starts=list(starts)
    )
    if is_implicit:
        change["is_implicit"] = True
    check_reachable(cluster, queue, spec.name)  # Rule 2.
    try:
        [reply] = await cluster.gather([ops.CHANGE_SUBSCRIPTION(**change)])
    except NotLeader:
        raise _leaderless_error(queue_id, spec.name) from None
    return reply


def check_reachable(cluster: NodeCalls, queue: Queue, name: str) -> None:
    """Refuse with NoQuorum if a change of the subscription would have to wait for a leader."""
    if not cluster.can_reach(queue.groups):
        raise _leaderless_error(queue.queue, name)


def _leaderless_error(queue: QueueId, name: str) -> NoQuorum:
    return NoQuorum(
        f"creating or deleting subscription {name!r} needs every group of queue "
        f"{queue}, and one has no leader; see `raftq cluster status`"
    )


def _queue(context: NodeContext, queue_id: QueueId) -> Queue:
    metadata = context.metadata.machine
    if metadata is not None:
        if (queue := metadata.queue_by_id(queue_id)) is not None:
            return queue
        if metadata.was_deleted(queue_id):
            raise QueueNotFound(f"queue {queue_id} was deleted")
    # This node's copy of the metadata may be behind, so an unknown queue is not reported as missing.
    raise Busy(f"queue {queue_id} is being created", retry_after=RETRY_SOON_SECONDS)


class SubscriptionCoordinator:
    """Serves the changes of the queues whose first partition this node leads.

    `renew` records that a subscription is in use, which puts off its expiry (`subscription_upkeep.py`).
    """

    def __init__(self, renew: Callable[[Group, QueueId, str], Awaitable[None]]) -> None:
        self._renew = renew
        self._locks = KeyedLocks[tuple[QueueId, str]]()
        # For the queue's label that lists the names of rule 4.
        self._label_locks = KeyedLocks[QueueId]()

    @serves(ops.CHANGE_SUBSCRIPTION)
    async def _change(self, call: ServerCall, fields: ops.ChangeSubscription) -> ops.Subscription:
        change = _SubscriptionChange(call, fields, self._label_locks)
        queue = fields["queue"]
        name = change.spec.name
        if self._locks.is_held((queue, name)):
            # This fails while a group is down, so that retries do not pile up at the lock.
            await change.query_groups()
        async with self._locks.hold((queue, name)):  # Rule 1.
            try:
                await change.run(fields["goal"])
            except RaftqError as error:
                # After a temporary error, undoing would probably fail too. The caller's retry, or the
                # leaders of the pending copies, finish the change later (`subscription_upkeep.py`).
                is_temporary = isinstance(error, (Busy, NoQuorum))
                is_pending = change.has_begun
                if is_pending and not is_temporary:
                    # One partition has refused the change, so it is undone in the others.
                    with suppress(*WIRE_ERRORS):
                        await change.run("recover")
                        is_pending = False
                if is_pending:
                    error.outcome = "unknown"
                raise
            if fields["goal"] == "create":  # An existing one may have been about to expire.
                await self._renew(call.group, queue, name)
        return change.reply


class _SubscriptionChange:
    """One request to change a subscription."""

    def __init__(self, call: ServerCall, fields: ops.ChangeSubscription, label_locks: KeyedLocks[QueueId]) -> None:
        self._call = call
        self._label_locks = label_locks
        self._cluster = call.cluster
        self._entropy = call.context.environment.entropy
        self._fields = fields
        self._queue = _queue(call.context, fields["queue"])
        self.spec = SubscriptionSpec.of_row(fields["spec"])
        self.reply: ops.Subscription = {}
        self._token = 0
        """It is 0 until the first step."""
        partition_count = len(self._queue.groups)
        if len(fields["starts"]) != partition_count:
            raise Busy("partitions are being added to the queue", retry_after=RETRY_SOON_SECONDS)
        self._parts = [
            ops.OfCopies(**part, count=partition_count, subscription=self.spec.name) for part in by_group(self._queue)
        ]
        """For each group of the queue, the request fields that name the copies in it."""

    @property
    def has_begun(self) -> bool:
        return self._token != 0

    async def query_groups(self) -> list[ops.SubscriptionSurvey]:
        """Ask every group for the state of its copies. Raises: WireError."""
        return await self._cluster.gather([ops.SURVEY_SUBSCRIPTION(**part) for part in self._parts])

    async def run(self, goal: ops.SubscriptionGoal) -> None:
        for _ in range(_STEPS_MAX):
            reports = await self.query_groups()
            copies = _copies_in(reports)
            is_idle = all(report["is_idle"] for report in reports)
            self._check(goal, {copy.state for copy in copies})
            step = change_plan.next_step(copies, goal, self._token, is_idle=is_idle)
            if goal == "create":
                self._check_filter(step, reports)
                self._note_kept_settings(step, reports)
            if step is None:
                return
            if step.action == "create" and len(step.copies) == len(copies) > 1:
                self._check_can_mark(reports)
            if step.action == "create" and self.spec.filter:
                await self._record_name()
            change = self._like_existing(reports)
            # A partition that has the maximum number of cursors cannot store a marker. Rather than
            # fail, the change is made there directly, in a round of its own. `split.step` has the others.
            without_room = _copies_in(report for report in reports if not report["can_mark"])
            split = change_plan.split(step, without_room)
            if split.direct_partitions:
                await change_directly(self._cluster, self._queue, change, split.direct_partitions)
                continue
            self._choose_token(copies)
            await self._take(split.step, change)
            if split.step.action == "confirm":
                return  # That is always the last step, so another query would tell nothing.
        raise Busy(f"subscription {self.spec.name!r} keeps changing; retry", outcome="unknown")

    def _check(self, goal: ops.SubscriptionGoal, states: set[ops.CopyState]) -> None:
        if goal == "complete" and states <= {"absent", "deleting"}:  # Rule 3.
            raise missing_subscription(self._queue.name, self.spec.name)
        # Every copy exists, but one is still reading a large backlog and cannot serve yet. The caller
        # waits for that by retrying.
        if goal in {"create", "complete"} and "joining" in states and "absent" not in states:
            raise still_joining(self._queue.queue, self.spec.name)

    def _check_can_mark(self, reports: Sequence[ops.SubscriptionSurvey]) -> None:
        if not all(report["can_mark"] for report in reports):
            raise InvalidArgument(
                f"queue {self._queue.name!r} has all {MAX_CURSORS} cursors in use, and creating a subscription "
                "needs a free one for a moment; delete a cursor, and subscribe again"
            )

    def _check_filter(self, step: ChangeStep | None, reports: Sequence[ops.SubscriptionSurvey]) -> None:
        """Refuse a creation that would end with another filter than its caller expects."""
        if step is not None and step.action in {"mark", "delete"}:
            return  # The copies are those of an interrupted change, and may yet be deleted.
        existing = _existing_spec(reports)
        if existing is not None:
            check_same_filter(self._queue.name, self.spec, existing)
            if self.spec.filter not in {"", existing.filter}:
                self.reply["newer_filter"] = existing.filter
            return
        if self.spec.filter:
            cluster = self._call.context.host.identity.cluster
            check_not_federated(self._call.metadata, cluster, self._queue)
            self._check_room()
        was_filtered = any(report.get("was_filtered") for report in reports)
        was_filtered |= may_have_had_filter(self._latest_queue().config, self.spec.name)
        if was_filtered and self._fields.get("is_implicit"):  # Rule 4.
            raise InvalidArgument(
                f"the subscription {self.spec.name!r} of queue {self._queue.name!r} has ended or never "
                "existed, and a receive does not create one that may have had a filter; "
                "subscribe again, with the filter if it needs one",
                reason="no_subscription",
            )

    def _note_kept_settings(self, step: ChangeStep | None, reports: Sequence[ops.SubscriptionSurvey]) -> None:
        """Tell the caller if the subscription keeps other options than it has asked for, or a shorter expiry."""
        if step is not None and step.action in {"mark", "delete"}:
            return
        existing = _existing_spec(reports)
        if existing is not None and existing.expires_us and not 0 < self.spec.expires_us <= existing.expires_us:
            self.reply["sooner_expiry"] = existing.expires_us
        if existing is not None and self.spec.policy.text not in {"", existing.policy.text}:
            self.reply["other_policy"] = existing.policy

    def _check_room(self) -> None:
        """Refuse a filter past the queue's limits before it changes the label for good."""
        first = self._call.machine.partition_state(self._queue.queue, PartitionNumber(0))
        if first is None or self.spec.name in first.subscriptions:
            return
        if refusal := no_room_to_subscribe(first, self.spec.filter):
            raise refusal

    def _latest_queue(self) -> Queue:
        return _queue(self._call.context, self._queue.queue)

    async def _record_name(self) -> None:
        """Add the name to the queue's label (rule 4), and wait until the queue has applied that."""
        # Without the lock, all but one of several updates would fail on the queue's version.
        async with self._label_locks.hold(self._queue.queue):
            queue = self._latest_queue()
            if may_have_had_filter(queue.config, self.spec.name):
                return

            def is_applied() -> bool:
                found = self._call.metadata.queue_by_id(queue.queue)
                return found is None or (found.version > queue.version and found.state == "active")

            config = filter_checks.label_with_name(queue.config, self.spec.name)
            await self._cluster.propose(UpdateQueue(queue.name, config, queue.version))
            await self._call.until(is_applied)

    def _choose_token(self, copies: Sequence[SubscriptionCopy]) -> None:
        """Draw a token for the first step, and a new one if a copy has that of another coordinator.

        It is higher than all others, because a marker is a cursor, which only moves forward. The random
        part keeps two coordinators that have seen the same copies from choosing the same one.
        """
        has_rival = any(copy.token not in {0, self._token} for copy in copies)
        if not self.has_begun or has_rival:
            highest = max(copy.token for copy in copies)
            self._token = highest + 1 + self._entropy.bits(40)

    def _like_existing(self, reports: Sequence[ops.SubscriptionSurvey]) -> ops.ChangeSubscription:
        """Return the request with the settings of an existing copy, if there is one, so that all copies agree.

        A change without markers may have left copies in only some partitions.
        """
        spec = _existing_spec(reports) or self.spec
        change = self._fields.copy()
        change["spec"] = spec.row()
        if spec.filter and not self.spec.filter:  # The request's start is not meant for a filter.
            change["starts"] = ["latest"] * len(self._queue.groups)
        return change

    async def _take(self, step: ChangeStep, change: ops.ChangeSubscription) -> None:
        requests = []
        for part in self._parts:
            copies = [copy for copy in step.copies if self._queue.groups[copy.partition] == part["group"]]
            if not copies:
                continue
            partitions = [copy.partition for copy in copies]
            request = ops.STEP_SUBSCRIPTION(
                **(part | {"partitions": partitions}),
                action=step.action,
                copies=[*copies],
                token=self._token,
                spec=change["spec"],
                starts=[change["starts"][partition] for partition in partitions],
            )
            requests.append(request)
        # Every response is awaited, so that no step is still in flight when the change is undone.
        for result in await self._cluster.each(requests):
            if isinstance(result, WireError):
                # One group's error becomes that of the whole change. Busy alone would tell the caller
                # that nothing has happened, although the other groups may have taken the step.
                raise whole_error(result, may_have_effect=isinstance(result, Busy))


def _existing_spec(reports: Iterable[ops.SubscriptionSurvey]) -> SubscriptionSpec | None:
    specs = [SubscriptionSpec.of_row(row) for report in reports for row in report["specs"]]
    return newest(specs) if specs else None


def _copies_in(reports: Iterable[ops.SubscriptionSurvey]) -> list[SubscriptionCopy]:
    return [SubscriptionCopy(*row) for report in reports for row in report["copies"]]


async def check_no_backlog(call: ServerCall, queue: Queue, name: str) -> None:
    """Refuse with QueueNotEmpty if the subscription has unfinished messages or dead letters. Raises: WireError.

    One linearizable read before the deletion suffices. An empty subscription gets messages only from sends, and a send
    that the read does not see was concurrent with the call, so it counts as following the deletion.
    """
    check_reachable(call.cluster, queue, name)
    parts = by_group(queue)
    count = len(queue.groups)
    surveys = await call.cluster.gather([ops.SURVEY_SUBSCRIPTION(**p, count=count, subscription=name) for p in parts])
    copies = [SubscriptionCopy(*row) for survey in surveys for row in survey["copies"]]
    if _is_half_deleted(copies):
        return
    if any(copy.state == "joining" for copy in copies):  # Its counts lack a part of its messages.
        text = f"subscription {name!r} of queue {queue.name!r} is reading the backlog; retry"
        raise Busy(text, retry_after=RETRY_SOON_SECONDS)
    replies = await call.cluster.gather([ops.GROUP_DESCRIBE(**part, only=name) for part in parts])
    refusal = backlog_refusal(queue.name, name, [row for reply in replies for row in reply["partitions"]])
    if refusal is None:
        return
    is_last = all(reply["subscriptions"] == [name] for reply in replies)
    if is_last and queue.config.get("retain") != "log":  # Force would not help.
        raise last_subscription(queue.queue, name)
    raise refusal


def _is_half_deleted(copies: list[SubscriptionCopy]) -> bool:
    """Whether an interrupted deletion has gone too far to be undone, so that a refusal would keep nothing."""
    states = {copy.state for copy in copies}
    is_pending = all(copy.token for copy in copies if copy.state != "absent")
    return is_pending and not states.isdisjoint({"absent", "deleting"})


async def renew_if_complete(call: ServerCall, queue: Queue, wanted: SubscriptionSpec) -> bool:
    """Return whether the subscription is known to be complete. If so, this counts as its use. Raises: WireError."""
    name = wanted.name
    confirmed = await _confirmed_specs(call, queue, name)
    if confirmed:
        check_same_filter(queue.name, wanted, newest(confirmed.values()))
    expiring = [group for group, spec in confirmed.items() if spec.expires_us]
    if not expiring:
        return bool(confirmed)
    header = encode_renew_subscription(queue.queue, name)
    await call.cluster.gather([ops.GROUP_PROPOSE(group=group, header=header) for group in expiring], writes=True)
    # It may have begun to expire before the use was recorded.
    return bool(await _confirmed_specs(call, queue, name))


async def _confirmed_specs(call: ServerCall, queue: Queue, name: str) -> dict[GroupId, SubscriptionSpec]:
    """Return the settings in each group that responds, or nothing unless all their copies are confirmed."""
    parts = [part for part in by_group(queue) if call.cluster.can_reach([part["group"]])]
    count = len(queue.groups) + len(queue.adding)  # New partitions inherit confirmed copies.
    reports = await call.cluster.each(
        [ops.SURVEY_SUBSCRIPTION(**part, count=count, subscription=name) for part in parts]
    )
    specs = {}
    for part, report in zip(parts, reports, strict=True):
        if isinstance(report, WireError):
            continue
        if not report["can_mark"]:
            return {}  # This group cannot mark its copies as pending, so they prove nothing.
        copies = [SubscriptionCopy(*row) for row in report["copies"]]
        # Only a pending copy has a token.
        if any(copy.state != "present" or copy.token for copy in copies):
            return {}
        specs[part["group"]] = SubscriptionSpec.of_row(report["specs"][0])
    return specs
