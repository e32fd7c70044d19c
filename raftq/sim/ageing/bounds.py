"""Shortens expiry times and caps for the simulator's leak check.

A run then reaches them within seconds, so a bounded table does not look like a leak.

No table is exempt from the check. If a new one has a bound that a run does not reach, add it here.
"""

from contextlib import AbstractContextManager
from typing import Final

from raftq.base.limits import KIB, SECOND
from raftq.sim.bounds import replaced

_BOUNDS: Final[dict[str, object]] = {
    "client.consuming.flow.CREDIT_US": 3 * SECOND,
    "client.consuming.flow._WATCH_US": 4 * SECOND,
    "client.consuming.receive.RECEIVERS_MAX": 2,
    "client.transport.session.FORMER_SESSIONS_MAX": 2,
    "client.transport.session._SEEN_MAX": 4,
    "client.transport.sweeper.KEYS_MIN": 4,
    "federation.clusters.registry.UNUSED_SECONDS": 2.0,
    "federation.sending._TURNS_MAX": 4,
    "base.limits.CACHED_LOG_BYTES": 4 * KIB,
    "base.limits.SESSION_EXPIRES_US": 3 * SECOND,
    "base.limits.PRODUCER_EXPIRES_US": 3 * SECOND,
    "base.limits.UNNAMED_PRODUCER_EXPIRES_US": 3 * SECOND,
    "broker.metadata.registry_index.RECENT_CHANGES": 8,
    "broker.presence.library.LOG_ENTRIES": 4,
    "broker.presence.table.KEPT_US": 3 * SECOND,
    "broker.queue.administration.cleanup.ROWS_MAX": 4,
    "broker.queue.administration.cleanup.ROWS_MIN": 2,
    "broker.queue.consuming.leases.RETRY_US": 3 * SECOND,
    "broker.queue.state.activity._UNREAD_MIN": 2,
    "broker.queue.state.batch_matcher._CACHED_RESULTS": 4,
    "broker.queue.state.producers._WINDOW": 40,
    "broker.queue.structures.deadlines._CLEARED_MIN": 16,
    "broker.queue.structures.table._GAPS_MIN": 2,
    "broker.server.access.guard._ROWS_MIN": 4,
    "broker.server.access.ownership._UNOPENED_MAX": 8,
    "broker.server.access.recent_logins.LOGINS_MAX": 4,
    "broker.server.access.securing._SYSTEM_QUEUE": {"retain": "log", "retain_seconds": 1, "audit_retention": 0},
    "broker.server.metadata_view.DELETED_NAMES_MAX": 4,
    "broker.server.stats.consumers.MISSING_MAX": 6,
    "broker.server.stats.consumers.UNCHECKED_MAX": 6,
    "broker.server.stats.lease_clients._HOLDERS_MAX": 6,
    "broker.server.stats.lease_clients.RECENT_US": 3 * SECOND,
    "broker.server.stats.partition_loads._WINDOWS": 1,
    "broker.server.stats.rates.TOTALS_MAX": 16,
    "log.storage.keys.index.TAIL_ROWS": 32,
    "log.storage.reading.PROVED_CHAINS": 2,
}


def shortened() -> AbstractContextManager[None]:
    """Replace each bound for the length of a block."""
    return replaced(_BOUNDS)
