"""Chooses the next step of a change of a subscription, from its state in all partitions. Pure.

Each partition has its own copy of the subscription. A copy that is being changed is pending: it starts no
receive, and carries the fencing token of the coordinator (`coordinator.py`). The others are confirmed.

    goal       steps
    create     create the missing copies as pending, then confirm them
    complete   the same, but only if some partition still has a copy
    delete     mark every copy as pending, then delete them
    expire     the same while the subscription is idle in every group; otherwise recover
    recover    confirm the pending copies if every partition has a copy; otherwise delete them

So a confirmed copy proves that every partition has one, and that the subscription misses no message.

Two coordinators can run at once after a failover, and a step can arrive late. Two rules make that safe:

1. A group takes a step only if its copies are still as the coordinator found them (`subscription_copies.py`).
2. A coordinator first puts its own token on every pending copy, and then queries them again. By rule 1,
   the steps of its predecessor fail from then on. A late deletion could otherwise follow a confirmation.
"""

from collections.abc import Sequence
from typing import NamedTuple

from raftq.base.wire.operations import CopyAction, CopyState, SubscriptionGoal


class SubscriptionCopy(NamedTuple):
    """A subscription in one partition. The order of the fields is that of the wire."""

    partition: int
    state: CopyState
    """A large copy is "joining" while it reads the backlog, and "deleting" while it is being emptied."""
    token: int
    """It is 0 unless the copy is pending."""


class ChangeStep(NamedTuple):
    """What to do, and to which copies."""

    action: CopyAction
    copies: list[SubscriptionCopy]


class SplitStep(NamedTuple):
    """A step, without the copies that cannot be marked as pending."""

    step: ChangeStep
    direct_partitions: list[int]
    """If there are any, they are changed without markers now, and the step is not taken."""


def next_step(
    copies: Sequence[SubscriptionCopy], goal: SubscriptionGoal, token: int, *, is_idle: bool
) -> ChangeStep | None:
    """Return None once the goal is reached.

    `token` is the coordinator's own, or 0 before its first step. `is_idle` says that the subscription
    may expire in every group.
    """
    pending = [copy for copy in copies if copy.token]
    confirmed = [copy for copy in copies if copy.state != "absent" and not copy.token]
    missing = [copy for copy in copies if copy.state in {"absent", "deleting"}]
    deletes = goal == "delete" or (goal == "expire" and is_idle)
    if any(copy.token != token for copy in pending):
        return ChangeStep("mark", pending)  # Rule 2.
    if deletes and confirmed:
        return ChangeStep("mark", confirmed)
    # Even a creation first deletes the copies of an interrupted change that lacks some. It may have
    # been a deletion, and the subscription would come back with its progress in only some partitions.
    if pending and (deletes or missing):
        return ChangeStep("expire" if goal == "expire" else "delete", pending)
    if pending:
        return ChangeStep("confirm", pending)
    exists_somewhere = len(missing) < len(copies)
    creates = goal == "create" or (goal == "complete" and exists_somewhere)
    if creates and missing:
        return ChangeStep("create", missing)
    return None


def split(step: ChangeStep, without_room: Sequence[SubscriptionCopy]) -> SplitStep:
    """Take the copies whose group cannot store a marker out of a step.

    The marker of a pending copy is a cursor, and a partition's cursors are limited. Such copies are
    created first and deleted last. So a confirmed copy in any other group still proves that every
    partition has one.
    """
    if step.action not in {"create", "mark"}:
        return SplitStep(step, direct_partitions=[])
    unmarkable = [copy for copy in step.copies if copy in without_room and not copy.token]
    markable = [copy for copy in step.copies if copy not in unmarkable]
    is_their_turn = step.action == "create" or not markable
    partitions = [copy.partition for copy in unmarkable] if is_their_turn else []
    return SplitStep(ChangeStep(step.action, markable), direct_partitions=partitions)
