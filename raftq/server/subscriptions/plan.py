"""Chooses the next step of a change from a survey of all partitions.

Two coordinators can run at once after a failover, and a step can arrive late. Two rules make that safe.
A group takes a step only if its copies are still as surveyed. And a coordinator first puts its own token
on every pending copy, and then surveys again, so the steps of its predecessor fail from then on.
"""

from collections.abc import Sequence
from typing import NamedTuple

from raftq.wire.operations import CopyAction, CopyState, SubscriptionGoal


class Copy(NamedTuple):
    """A subscription in one partition."""

    partition: int
    state: CopyState
    token: int
    """0 unless it is pending."""


class Step(NamedTuple):
    """What to do, and to which copies."""

    action: CopyAction
    copies: list[Copy]


def next_step(
    copies: Sequence[Copy], goal: SubscriptionGoal, token: int, *, is_idle: bool
) -> Step | None:
    """None once the goal is reached. `is_idle` says that the subscription may expire in every group."""
    pending = [each for each in copies if each.token]
    confirmed = [each for each in copies if each.state != "absent" and not each.token]
    missing = [each for each in copies if each.state in {"absent", "deleting"}]
    deletes = goal == "delete" or (goal == "expire" and is_idle)
    if any(each.token != token for each in pending):
        return Step("mark", pending)
    if deletes and confirmed:
        return Step("mark", confirmed)
    if pending and (deletes or missing):
        return Step("expire" if goal == "expire" else "delete", pending)
    if pending:
        return Step("confirm", pending)
    creates = goal == "create" or (goal == "complete" and len(missing) < len(copies))
    return Step("create", missing) if missing and creates else None


def split(step: Step, without_room: Sequence[Copy]) -> tuple[Step, list[int]]:
    """Take the copies whose group has no room for a marker out of a step.

    Returns the rest of the step, and the partitions that are to be changed directly before it. They are
    created first and deleted last. So a confirmed copy in any other group still proves that every
    partition has one.
    """
    if step.action not in {"create", "mark"}:
        return step, []
    unmarked = [each for each in step.copies if each in without_room and not each.token]
    others = [each for each in step.copies if each not in unmarked]
    is_their_turn = step.action == "create" or not others
    partitions = [each.partition for each in unmarked] if is_their_turn else []
    return Step(step.action, others), partitions
