"""Carries out `AsyncClient.why`, for one subscription or for all of a queue."""

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Final, NamedTuple, Protocol

from raftq.base.ids import DEFAULT_SUBSCRIPTION
from raftq.base.security.permissions import Grant, User
from raftq.base.task_groups import at_most
from raftq.base.wire import operations as ops
from raftq.client.administration.queue_listings import list_stats, without_unused_backlog
from raftq.client.results import Reason

_AT_ONCE: Final = 4
_URGENT: Final = frozenset(
    {"deleting", "standby", "restoring", "no_leader", "partition_moving", "replica_damaged", "disk_full", "queue_full"}
)
_BACKGROUND: Final = frozenset(
    {"log", "slow_disk", "slow_link", "starved_process", "slow", "beyond_retention", "losing_messages"}
)
"""These and `_URGENT` are of the whole queue, so every subscription's answer has them."""
_HEALTHY: Final = frozenset({"moving", "handing_out", "empty", "delayed"})


class Caller(Protocol):
    """Sends any request."""

    async def __call__(self, request: ops.Call[ops.Reply], /) -> ops.Reply: ...


class PermittedSubscriptions(NamedTuple):
    """The subscriptions of a queue from which the user may receive, the furthest behind first."""

    names: list[str]
    """Never empty: asked about a subscription, the node explains the refusal or the outage that has left none."""
    has_several: bool
    """Whether the queue has more than one, permitted or not."""


async def subscriptions_of(call: Caller, queue: str) -> PermittedSubscriptions:
    [stats] = await list_stats(call, {"name": queue})
    subscriptions = without_unused_backlog(stats).subscriptions
    names = sorted(subscriptions, key=lambda name: subscriptions[name].lag, reverse=True)
    if len(names) <= 1:
        return PermittedSubscriptions(names or [DEFAULT_SUBSCRIPTION], has_several=False)
    # Trying each would fill the audit trail with denials.
    caller = await call(ops.WHOAMI())
    user = User(caller["name"], tuple(map(Grant._make, caller["grants"])))
    permitted = [name for name in names if user.may("receive", queue, name)]
    return PermittedSubscriptions(permitted or names[:1], has_several=True)


async def ask(call: Caller, queue: str, subscription: str) -> list[Reason]:
    reply = await call(ops.WHY(name=queue, subscription=subscription))
    reasons = []
    for each in reply["reasons"]:
        is_of_queue = each["code"] in _URGENT | _BACKGROUND
        reasons.append(
            Reason(each["code"], each["text"], each["facts"], subscription=None if is_of_queue else subscription)
        )
    return reasons


async def ask_all(call: Caller, queue: str) -> list[Reason]:
    names, has_several = await subscriptions_of(call, queue)
    if not has_several:
        return await ask(call, queue, names[0])
    answers: dict[str, list[Reason]] = {name: [] for name in names}

    async def fill(name: str) -> None:
        answers[name] = await ask(call, queue, name)

    await at_most(_AT_ONCE, map(fill, names))
    return _merged(answers)


def _merged(answers: Mapping[str, list[Reason]]) -> list[Reason]:
    """List the reasons of the whole queue once, around those of the subscriptions. The troubled ones go first."""
    shared: dict[str, list[Reason]] = {}
    # Only the answer of "default" says that a log's readers do not need it.
    for name in sorted(answers, key=lambda name: name != DEFAULT_SUBSCRIPTION):
        for reason in answers[name]:
            if reason.subscription is None:
                shared.setdefault(reason.code, [each for each in answers[name] if each.code == reason.code])
    of_queue = [reason for reasons in shared.values() for reason in reasons]
    own = [[_naming(reason) for reason in reasons if reason.subscription] for reasons in answers.values()]
    own.sort(key=_is_healthy)
    return [
        *(reason for reason in of_queue if _is_urgent(reason)),
        *(reason for reasons in own for reason in reasons),
        *(reason for reason in of_queue if not _is_urgent(reason)),
    ]


def _naming(reason: Reason) -> Reason:
    return replace(reason, text=f"subscription {reason.subscription!r}: {reason.text}")


def _is_healthy(reasons: Iterable[Reason]) -> bool:
    return all(reason.code in _HEALTHY for reason in reasons)


def _is_urgent(reason: Reason) -> bool:
    return reason.code in _URGENT and not reason.facts.get("is_led_elsewhere")
