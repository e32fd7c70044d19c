"""Loads the template data for the dashboard's queue list, a queue's overview and the cluster page.

A `Visit` is one request, with the visitor's user and client.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from operator import attrgetter
from typing import Any, Final

from raftq import KeyBacklog, Lag, QueueStats, Reason, SubscriptionStats
from raftq.base.ids import DEFAULT_SUBSCRIPTION
from raftq.base.queue_options import KEY_OPTIONS
from raftq.base.security.permissions import NOBODY, SUBSCRIPTION_PERMISSIONS, SYSTEM_QUEUES, User, may_see
from raftq.base.text.display import in_quotes, shortened
from raftq.base.wire import operations as ops
from raftq.base.wire.operations import Status
from raftq.checks.assess import assess
from raftq.checks.fitness_report import Remedies
from raftq.checks.gather import gather
from raftq.client.internal.call_results import is_possibly_incomplete, without_unused_backlog
from raftq.client.internal.control_requests import ControlRequests
from raftq.errors import AccessDenied, InvalidArgument, QueueNotFound, RaftqError, Timeout
from raftq.gateway.ui import queue_settings, queue_statistics
from raftq.gateway.ui.attention import (
    banner,
    cluster_problems,
    dead_letters_of,
    failing,
    forwarded_by_target,
    is_behind,
    lacks_leader,
    most_urgent,
)
from raftq.gateway.ui.forms import integer
from raftq.gateway.ui.queue_statistics import FIELDS, Point, StatsSampler
from raftq.gateway.ui.visit import Context, Params, Visit
from raftq.jobs.calls.log_names import holds_flows, is_application_log

QUEUES_PER_PAGE: Final = 50
MESSAGES_PER_PAGE: Final = 20
_TRIAL_SECONDS: Final = 3.0
"""A slower trial goes on in the nodes, and a later refresh shows its result."""
_STATS_SECONDS: Final = 6.0
_MEMORY_SECONDS: Final = 2.0
_BY_KEY: Final = frozenset((*KEY_OPTIONS, "semantics"))
"""A queue counts messages by key only with one of these options."""
_SUMMED: Final = ("depth", "ready", "in_flight", "delayed", "dead", "deliver_rate", "settle_rate")

_ORDERS: Final[dict[str, Callable[[QueueStats], float]]] = {
    "name": lambda _: 0,
    "depth": lambda queue: -queue.depth,
    "age": lambda queue: -queue.lag.seconds,
    "dead": lambda queue: -sum(s.dead for s in queue.subscriptions.values()) - (queue.dead_letter_queue_depth or 0),
}


def _totals(queues: Sequence[QueueStats], parts: Sequence[SubscriptionStats]) -> dict[str, Any]:
    """Sum the figures of subscriptions. `dead` includes each dead-letter queue once, however many share it."""
    totals = {name: sum(getattr(part, name) for part in parts) for name in _SUMMED}
    targets = {q.dead_letter_queue: q.dead_letter_queue_depth for q in queues if q.dead_letter_queue}
    targets |= {queue.name: queue.depth for queue in queues if queue.dead_letter_sources}
    return totals | {
        "retrying": sum(part.retrying or 0 for part in parts),
        "own_dead": totals["dead"],
        "dead": totals["dead"] + sum(depth or 0 for depth in targets.values()),
        "has_hidden_dead": None in targets.values(),
        "oldest_age": max((part.oldest_age for part in parts), default=0),
        "lag": max((part.lag for part in parts), default=Lag()),
        "publish_rate": sum(each.publish_rate for each in queues),
        "unavailable": sum(each.unavailable_partitions for each in queues),
    }


def _with_now(points: list[Point], totals: dict[str, Any]) -> list[Point]:
    """Append the current figures to a chart. Partial ones would look like a drained queue, so they are a gap."""
    figures = [None if totals["unavailable"] else round(totals[name], 1) for name in FIELDS]
    return [*points, [round(time.time(), 1), *figures]]


def _without_lost_targets(visit: Visit, queues: list[QueueStats], known: list[QueueStats]) -> list[QueueStats]:
    """Unlink dead-letter queues that are deleted or unused, so that they show as empty and not as unknown."""
    if is_possibly_incomplete(known):
        return queues
    names = {each.name for each in known}
    return [
        replace(each, dead_letter_queue=None)
        if (target := each.dead_letter_queue) and target not in names and visit.user.sees(target)
        else each
        for each in queues
    ]


async def _lost_target(visit: Visit, queue: QueueStats) -> str | None:
    """The name of the queue's dead-letter queue, if that no longer exists."""
    target = queue.dead_letter_queue
    if target and queue.dead_letter_queue_depth is None and visit.user.sees(target):
        try:
            await visit.client.queue_stats(target)
        except QueueNotFound:
            return target
    return None


async def _within(seconds: float | None, stats: Awaitable[list[QueueStats]]) -> list[QueueStats] | None:
    """Await statistics, or return None after a timeout or an outage. The page still shows why."""
    try:
        async with asyncio.timeout(seconds):
            return await stats
    except TimeoutError:
        return None
    except RaftqError as error:
        if not error.retriable:
            raise
        return None


async def _all_stats(visit: Visit, status: Status) -> list[QueueStats] | None:
    """Return the statistics of all queues, or of those in use if there are many; None if unavailable."""
    if visit.user is NOBODY:  # Without a quorum, the cluster cannot say who the visitor is.
        return None
    if status["queues"] > queue_statistics.FETCHED_MAX:
        stats = await _within(_STATS_SECONDS, queue_statistics.fetch_statistics(visit.client, {"in_use": True}))
        if stats:
            stats[:] = queue_statistics.with_depths(sorted(stats, key=attrgetter("name")), stats)
    else:
        seconds = _STATS_SECONDS if lacks_leader(status) else None
        stats = await _within(seconds, ControlRequests(visit.client).known_stats())
    return stats and _without_lost_targets(visit, stats, stats)


async def queues_in_use(visit: Visit) -> list[QueueStats]:
    """Return the statistics of at least the queues that store messages. Raises: RaftqError."""
    stats = await _all_stats(visit, await visit.client.status())
    if stats is None:
        raise Timeout("the queues cannot be listed now; see the cluster's page")
    return stats


async def _by_age(visit: Visit, search: str, after: int, in_use: list[QueueStats] | None) -> Context:
    """Return one page of a cluster with many queues, in order of creation. `after` is a queue id."""
    fetch = queue_statistics.fetch_statistics(visit.client, {"search": search, "after": after}, QUEUES_PER_PAGE + 1)
    if (found := await _within(_STATS_SECONDS, fetch)) is None:
        return {"count": None, "queues": [], "previous_start": None, "next_start": None}
    page = queue_statistics.with_depths(found[:QUEUES_PER_PAGE], in_use or ())
    page = list(map(without_unused_backlog, page))
    return {
        "queues": page if in_use is None else _without_lost_targets(visit, page, in_use),
        "previous_start": 0 if after else None,
        "next_start": page[-1].id if len(found) > len(page) else None,
        "possibly_incomplete": is_possibly_incomplete(found) or is_possibly_incomplete(in_use),
    }


def _is_in_background(queue: QueueStats) -> bool:
    """Return whether raftq has created the queue for itself, and it needs no attention."""
    if not (is_application_log(queue.name) or holds_flows(queue.name) or queue.name in SYSTEM_QUEUES):
        return False
    is_troubled = any(
        each.dead or each.is_failing or each.held_by or (each.ready and not each.consumers)
        for each in queue.subscriptions.values()
    )
    # Anyone can give an ordinary queue such a name, but raftq never consumes its logs.
    is_consumed = is_application_log(queue.name) and any(
        each.depth or each.consumers for each in queue.subscriptions.values()
    )
    is_stuck = queue.unavailable_partitions or queue.restoring_from
    return not (is_troubled or is_consumed or is_stuck or queue.dead_letter_queue_depth)


async def queues(sampler: StatsSampler, visit: Visit, params: Params) -> Context:
    search, start = params.get("q", "").strip(), integer(params, "start") or 0
    order = params["sort"] if params.get("sort") in _ORDERS else "name"
    status = await visit.client.status()
    stats = await _all_stats(visit, status)
    # A log's "default" subscription has an unused backlog if nobody consumes it.
    found = [without_unused_backlog(each) for each in stats or () if search.lower() in each.name.lower()]
    found.sort(key=_ORDERS[order])
    totals = _totals(found, [part for each in found for part in each.subscriptions.values()])
    totals["unavailable"] += stats is None
    sees_all = visit.user.may("audit") and not search
    # The sampler has the history of the figures, for the charts. It sums all subscriptions of a queue.
    charted = [each for each in found if may_see(visit.user, each.name)]
    points = await sampler.read(None if sees_all else charted) if sees_all or charted else []
    stop, has_many = start + QUEUES_PER_PAGE, status["queues"] > queue_statistics.FETCHED_MAX
    shows_own = bool(search or params.get("own") or has_many)
    listed = [each for each in found if shows_own or not _is_in_background(each)]
    context: Context = {
        "status": status,
        "problems": list(cluster_problems(status)),
        "failing": failing(found),
        "forwarded": forwarded_by_target(stats or ()),
        "search": search,
        "order": order,
        "has_many": has_many,
        "possibly_incomplete": is_possibly_incomplete(stats),
        "count": None if stats is None else status["queues"] if has_many else len(found),
        "queues": listed[start:stop],
        "own": "1" if params.get("own") else "",
        "hidden_count": len(found) - len(listed),
        "previous_start": max(start - QUEUES_PER_PAGE, 0) if start else None,
        "next_start": stop if stop < len(listed) else None,
        "totals": totals,
        "points": _with_now(points, totals),
    }
    if has_many and order == "name":
        context |= await _by_age(visit, search, min(start, 2**32 - 1), stats)
    return context


async def _node_memory(visit: Visit) -> dict[str, int]:
    """Resident bytes by node. The page must also open on a cluster in trouble."""
    try:
        async with asyncio.timeout(_MEMORY_SECONDS):
            reply = await ControlRequests(visit.client).call(ops.NODE_MEMORY())
    except RaftqError, TimeoutError:
        return {}
    return reply["resident_bytes"]


async def cluster(visit: Visit, _params: Params) -> Context:
    # The page refreshes itself, so it need not wait for an election to end.
    # `gather` and `assess` are those of `raftq cluster check`.
    facts = await gather(visit.client, _STATS_SECONDS, retries=0, trial_seconds=_TRIAL_SECONDS)
    status = facts.status
    up = {node["name"] for node in status["nodes"] if node["up"]}
    local = {group["group"]: group for group in status["groups"]}
    groups: dict[int, object] = {group["group"]: group for group in status.get("placement", ())}
    groups |= {
        number: group | {"nodes": [replica["node"] for replica in group["replicas"]]} for number, group in local.items()
    }
    return {
        "status": status,
        "problems": list(cluster_problems(status)),
        "check": assess(facts, Remedies()),
        "up": up,
        "memory": await _node_memory(visit),
        "groups": [groups[number] for number in sorted(groups)],
    }


def _usual_subscription(queue: QueueStats) -> str:
    names = queue.subscriptions
    return DEFAULT_SUBSCRIPTION if DEFAULT_SUBSCRIPTION in names or not names else min(names)


def _own_part(user: User, queue: QueueStats) -> QueueStats:
    """The queue with only the subscriptions that the user may use, if there are any."""
    own = {
        name: stats
        for name, stats in queue.subscriptions.items()
        if any(user.may(each, queue.name, name) for each in SUBSCRIPTION_PERMISSIONS)
    }
    return replace(queue, subscriptions=own) if own else queue


async def queue_context(
    visit: Visit, params: Params, choose: Callable[[QueueStats], str] = _usual_subscription
) -> Context:
    """What all pages of one queue show. Works while partitions have no leader.

    `choose` selects the subscription if the address names none.
    """
    [stats] = await visit.client.queue_stats(params["name"])
    if lost_target := await _lost_target(visit, stats):
        stats = replace(stats, dead_letter_queue=None)
    names = stats.subscriptions
    subscription = params.get("subscription", choose(_own_part(visit.user, stats)))
    if names and subscription not in names:
        if not may_see(visit.user, stats.name, subscription):  # The cluster has left it out, if it exists.
            raise AccessDenied(f"you have no permission on subscription {in_quotes(shortened(subscription, 100))}")
        raise InvalidArgument(f"queue {stats.name!r} has no subscription {in_quotes(shortened(subscription, 100))}")
    totals = _totals([stats], [names[subscription]] if names else [])
    return {
        "queue": stats,
        "subscription": subscription,
        "totals": totals,
        "is_behind": bool(names) and is_behind(stats, names[subscription]),
        "dead_letters": dead_letters_of(stats, names[subscription]) if names else None,
        "lost_target": lost_target,
        "is_paused": await _is_paused(visit, stats),
        # Each form posts these. A refused one keeps its queue's id, so that it never reaches a successor.
        "target": {"queue_id": params.get("queue_id", stats.id), "subscription": subscription},
    }


async def _is_paused(visit: Visit, stats: QueueStats) -> bool:
    """Whether the queue itself is paused. Its statistics look the same if each subscription has its own pause."""
    pauses = [each.held_by == "paused" for each in stats.subscriptions.values()]
    if not any(pauses):
        return False
    with suppress(RaftqError):
        return bool((await visit.client.get_queue(stats.name)).config.get("paused"))
    return all(pauses)


def is_only_read(queue: QueueStats, subscription: str) -> bool:
    """Return whether this is the "default" subscription of a `retain="log"` queue, and nobody consumes it."""
    return subscription == DEFAULT_SUBSCRIPTION and without_unused_backlog(queue) is not queue


async def findings_of(visit: Visit, queue: str, subscription: str) -> ops.Findings:
    """Why a subscription's messages wait, with its consumers. A visitor who may not receive from it gets nothing."""
    if not visit.user.may("receive", queue, subscription):
        return ops.Findings(reasons=[], consumers=[])
    return await ControlRequests(visit.client).call(ops.WHY(name=queue, subscription=subscription))


def reasons_in(findings: ops.Findings) -> list[Reason]:
    return [Reason(each["code"], each["text"], each["facts"]) for each in findings["reasons"]]


async def queue(sampler: StatsSampler, visit: Visit, params: Params) -> Context:
    context = await queue_context(visit, params, most_urgent)
    client, name, subscription = visit.client, params["name"], context["subscription"]
    shown = without_unused_backlog(context["queue"])
    context["is_only_read"] = is_only_read(context["queue"], subscription)
    if context["is_only_read"]:
        context["totals"] = _totals([shown], [shown.subscriptions[subscription]])
    may_receive = visit.user.may("receive", name, subscription)
    findings = await findings_of(visit, name, subscription)
    description = None
    cursors: dict[str, dict[int, int]] = {}
    keys: list[KeyBacklog] = []
    if not context["queue"].unavailable_partitions:
        description = await client.describe_queue(name, subscription=subscription)
        if may_receive and not (description.restoring_from or description.is_standby):
            if visit.user.may("receive", name):
                cursors = await client.cursors(name)
            if description.ready and not _BY_KEY.isdisjoint(description.config):
                keys = await client.largest_keys(name, subscription=subscription)
    points = await sampler.read([context["queue"]], subscription) if may_see(visit.user, name, subscription) else []
    shown_anyway = {"restoring", "standby"}
    if context["queue"].dead_letter_sources:
        shown_anyway.add("no_consumer")
    reasons = [each for each in reasons_in(findings) if each.code not in shown_anyway]
    return context | {
        "banners": [banner(each, is_behind=context["is_behind"]) for each in reasons],
        "holders": findings["consumers"],
        "description": description,
        "settings": description and queue_settings.describe(description),
        "cursors": cursors,
        "keys": keys,
        "points": _with_now(points, context["totals"]),
        "url": visit.call.url(name),
        "arn": visit.call.arn(name),
        "purged": integer(params, "purged"),
    }
