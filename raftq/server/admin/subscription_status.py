"""What the subscriptions of a queue wait for: the one source of `describe_queue` and of `why`.

An outlook is a map {now, waiting, oldest_ready_at, next_due, next_expiry, blocked, holders, rates}. A group's
leader makes one for each subscription of each partition; joined they are the group's, and the groups'
joined are the queue's.
"""

from collections.abc import Callable, Iterable
from typing import Any

from raftq.host import Group
from raftq.ids import GroupId, QueueId
from raftq.presence.facts import Rates
from raftq.queue.queries import HOLDERS_MAX, PartitionStats
from raftq.server.stats.queues import published_at
from raftq.server.stats.rates import RateCounters

Map = dict[str, Any]

BLOCKED_MAX = 100
"""Partitions that are told of in one outlook."""


def subscription_statuses(
    counters: RateCounters,
    waiting: Callable[[GroupId, QueueId, str], int],
    group: Group,
    partitions: Iterable[PartitionStats],
) -> dict[str, Map]:
    """Of every subscription, over those partitions of a queue that the group hosts."""
    found: dict[str, list[Map]] = {}
    # Groups may be ahead of the clocks by different amounts, and their times are compared.
    lead = group.raft.lead_micros()
    now = group.raft.log_time() - lead

    def wall(log_time: int | None) -> int | None:
        return None if log_time is None else log_time - lead

    for stats in partitions:
        for counts, prospect in zip(stats.subscriptions, stats.prospects, strict=True):
            rates = counters.rates(stats.queue, stats.partition, counts.name)
            found.setdefault(counts.name, []).append(
                {
                    "now": now,
                    "waiting": waiting(group.group, stats.queue, counts.name),
                    "oldest_ready_at": wall(
                        published_at(group, stats.queue, stats.partition, prospect.first_ready)
                    ),
                    "next_due": wall(prospect.next_due),
                    "next_expiry": wall(prospect.next_expiry),
                    "blocked": [[stats.partition, *prospect.blocked]] if prospect.blocked else [],
                    "holders": [
                        [group.group, session, messages, wall(deadline)]
                        for session, messages, deadline in prospect.holders
                    ],
                    "rates": rates._asdict(),
                }
            )
    return {name: _joined(parts) for name, parts in found.items()}


def joined_by_name(groups: Iterable[dict[str, Map]]) -> dict[str, Map]:
    """The outlooks of a queue's subscriptions, of those of its groups."""
    found: dict[str, list[Map]] = {}
    for group in groups:
        for name, part in group.items():
            found.setdefault(name, []).append(part)
    return {name: _joined(parts) for name, parts in found.items()}


def _joined(parts: list[Map]) -> Map:
    """One outlook of several."""
    held: dict[tuple[int, int], list[int]] = {}
    for group, session, messages, deadline in (row for part in parts for row in part["holders"]):
        known = held.setdefault((group, session), [group, session, 0, deadline])
        known[2:] = known[2] + messages, min(known[3], deadline)
    return {
        "now": max(part["now"] for part in parts),
        # One consumer waits at every group, so these are not added up.
        "waiting": max(part["waiting"] for part in parts),
        "oldest_ready_at": _first(part["oldest_ready_at"] for part in parts),
        "next_due": _first(part["next_due"] for part in parts),
        "next_expiry": _first(part["next_expiry"] for part in parts),
        "blocked": [row for part in parts for row in part["blocked"]][:BLOCKED_MAX],
        "holders": sorted(held.values(), key=lambda holder: -holder[2])[:HOLDERS_MAX],
        "rates": {name: sum(part["rates"][name] for part in parts) for name in Rates._fields},
    }


def _first(moments: Iterable[int | None]) -> int | None:
    return min((moment for moment in moments if moment is not None), default=None)
