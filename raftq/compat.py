"""Compatibility: keeps the released paths of moved modules importable.

Programs import from them, and pickles name their classes by them. An old path resolves to the
same module object as the new one, and only when it is imported.
"""

import sys
from importlib import import_module
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Final

MOVED: Final = {
    "raftq.archive.version_1": "raftq.archive.compat",
    "raftq.bench.processes": "raftq.launcher.processes",
    "raftq.calls.mending": "raftq.calls.job_actions",
    "raftq.cli.framework.void_versions": "raftq.text.going_back",
    "raftq.client.acks": "raftq.client.consuming.acks",
    "raftq.client.admin": "raftq.client.administration.queues",
    "raftq.client.answers": "raftq.client.results",
    "raftq.client.blocking.docstrings": "raftq.client.blocking.wrappers",
    "raftq.client.blocking.scaling": "raftq.client.blocking.client",
    "raftq.client.blocking.users": "raftq.client.blocking.client",
    "raftq.client.blocking_client": "raftq.client.blocking.client",
    "raftq.client.blocking_transaction": "raftq.client.blocking.transaction",
    "raftq.client.compat.moved": "raftq.client.compat.pickles",
    "raftq.client.connection": "raftq.client.transport.connection",
    "raftq.client.consumer": "raftq.client.consuming.consumer",
    "raftq.client.gathered": "raftq.client.transactions.transaction_buffer",
    "raftq.client.held": "raftq.client.message_walk",
    "raftq.client.identity": "raftq.client.producing.identity",
    "raftq.client.in_hand": "raftq.client.consuming.unacked",
    "raftq.client.leaders": "raftq.client.transport.leaders",
    "raftq.client.leases": "raftq.client.consuming.leases",
    "raftq.client.looking": "raftq.client.queue_lookup",
    "raftq.client.many": "raftq.client.producing.many",
    "raftq.client.moved": "raftq.client.compat.pickles",
    "raftq.client.outbox": "raftq.client.producing.send_queue",
    "raftq.client.outgoing": "raftq.client.producing.outgoing",
    "raftq.client.prefetch": "raftq.client.consuming.prefetch",
    "raftq.client.producer": "raftq.client.producing.producer",
    "raftq.client.producing.outbox": "raftq.client.producing.send_queue",
    "raftq.client.queue_info": "raftq.client.transport.queue_info",
    "raftq.client.reader": "raftq.client.consuming.reader",
    "raftq.client.reading.skipped": "raftq.client.reading.absent",
    "raftq.client.receipts": "raftq.client.producing.receipts",
    "raftq.client.receive": "raftq.client.consuming.receive",
    "raftq.client.reconnect": "raftq.client.consuming.reconnect",
    "raftq.client.retry": "raftq.client.transport.retry",
    "raftq.client.routing": "raftq.client.transport.routing",
    "raftq.client.session": "raftq.client.transport.session",
    "raftq.client.settle": "raftq.client.consuming.settle",
    "raftq.client.stats": "raftq.client.administration.stats",
    "raftq.client.suspects": "raftq.client.consuming.suspects",
    "raftq.client.task_names": "raftq.client.compat.task_names",
    "raftq.client.tls": "raftq.client.transport.tls",
    "raftq.client.transaction": "raftq.client.transactions.transaction",
    "raftq.client.transport.crowding": "raftq.client.transport.admission",
    "raftq.client.transport.holdback": "raftq.client.transport.send_backoff",
    "raftq.client.transport.loan": "raftq.client.transport.borrowed_connection",
    "raftq.client.transport.patience": "raftq.client.transport.timeouts",
    "raftq.client.url": "raftq.client.transport.url",
    "raftq.client.users": "raftq.client.administration.users",
    "raftq.embedded.outside": "raftq.embedded.real_environment",
    "raftq.env.directory_store": "raftq.stores.directory_store",
    "raftq.env.s3_bucket": "raftq.stores.s3_bucket",
    "raftq.env.s3_errors": "raftq.stores.s3_errors",
    "raftq.env.s3_http": "raftq.stores.s3_http",
    "raftq.env.s3_pools": "raftq.stores.s3_pools",
    "raftq.env.s3_replies": "raftq.stores.s3_replies",
    "raftq.env.s3_roles": "raftq.stores.s3_roles",
    "raftq.env.s3_settings": "raftq.stores.s3_settings",
    "raftq.env.s3_store": "raftq.stores.s3_store",
    "raftq.env.stores": "raftq.stores.opening",
    "raftq.federation.clusters.layout_notes": "raftq.federation.clusters.slot_markers",
    "raftq.federation.mirrors.following": "raftq.federation.mirrors.target_config",
    "raftq.federation.subscription_notes": "raftq.federation.subscription_markers",
    "raftq.filter_periods": "raftq.filters.periods",
    "raftq.filter_revisions": "raftq.filters.revisions",
    "raftq.host.outbox": "raftq.host.outgoing",
    "raftq.host.proposals.held": "raftq.host.proposals.deferred",
    "raftq.host.snapshots.keeper": "raftq.host.snapshots.kept_files",
    "raftq.host.transport.lanes": "raftq.host.transport.frame_queue",
    "raftq.jobs.core.calls": "raftq.calls.format",
    "raftq.jobs.flows.holder": "raftq.jobs.flows.consumer",
    "raftq.jobs.flows.turn": "raftq.jobs.flows.runner",
    "raftq.jobs.ids": "raftq.calls.ids",
    "raftq.jobs.values.directions": "raftq.jobs.values.markers",
    "raftq.near_misses": "raftq.filters.near_misses",
    "raftq.parsing": "raftq.text.parsing",
    "raftq.past.replay": "raftq.log_replay",
    "raftq.pauses": "raftq.env.pauses",
    "raftq.pending": "raftq.security.pending_connections",
    "raftq.pending_connections": "raftq.security.pending_connections",
    "raftq.plurals": "raftq.text.plurals",
    "raftq.queue.consuming.held": "raftq.queue.consuming.delivery_lookup",
    "raftq.queue.moving.unfolding": "raftq.queue.moving.compat",
    "raftq.queue.queries": "raftq.queue.administration.queries",
    "raftq.queue.spans": "raftq.queue.structures.spans",
    "raftq.queue.state.join_room": "raftq.queue.state.join_capacity",
    "raftq.queue.state.offset_line": "raftq.queue.state.offset_bounds",
    "raftq.rates": "raftq.text.rates",
    "raftq.server.buffers.headroom": "raftq.server.buffers.reserve",
    "raftq.server.buffers.line": "raftq.server.buffers.wait_queue",
    "raftq.server.controller.survey": "raftq.server.controller.replica_search",
    "raftq.server.handlers.overload.foresight": "raftq.server.handlers.overload.precheck",
    "raftq.server.handlers.overload.waiting_room": "raftq.server.handlers.overload.admission_queue",
    "raftq.server.stats.presence": "raftq.server.stats.node_stats",
    "raftq.sim.backups.judging": "raftq.sim.backups.verification",
    "raftq.sim.checks.homes": "raftq.sim.checks.partition_locations",
    "raftq.sim.checks.offset_lines": "raftq.sim.checks.offset_bounds",
    "raftq.sim.checks.twin": "raftq.sim.checks.pipeline_model",
    "raftq.sim.crossing": "raftq.sim.feature_mix",
    "raftq.sim.environment.line": "raftq.sim.environment.slow_link",
    "raftq.spark.analysis.causes.gates": "raftq.spark.analysis.causes.limits_and_keys",
    "raftq.spark.analysis.causes.mishaps": "raftq.spark.analysis.causes.crashes_and_hangs",
    "raftq.spark.analysis.close_ups": "raftq.spark.analysis.detailed_timelines",
    "raftq.spark.analysis.datasets": "raftq.spark.datasets",
    "raftq.spark.analysis.excerpts": "raftq.spark.analysis.event_tables",
    "raftq.spark.analysis.outlines": "raftq.spark.analysis.summaries",
    "raftq.spark.analysis.parquet_bytes": "raftq.spark.parquet_bytes",
    "raftq.spark.analysis.shards": "raftq.spark.analysis.pairing_tasks",
    "raftq.spark.archives.audit": "raftq.spark.audits.archives.audit",
    "raftq.spark.archives.cache": "raftq.spark.audits.archives.cache",
    "raftq.spark.archives.evidence": "raftq.spark.audits.archives.evidence",
    "raftq.spark.archives.expectations": "raftq.spark.audits.archives.expectations",
    "raftq.spark.archives.parts": "raftq.spark.audits.archives.parts",
    "raftq.spark.archives.results": "raftq.spark.audits.archives.results",
    "raftq.spark.logs.removed": "raftq.spark.logs.absent",
    "raftq.spark.pipeline.client": "raftq.spark.client",
    "raftq.spark.pipeline.connection": "raftq.spark.connection",
    "raftq.spark.pipeline.consumers.held_acks": "raftq.spark.pipeline.consumers.deferred_acks",
    "raftq.spark.pipeline.consumers.key_turns": "raftq.spark.pipeline.consumers.key_order",
    "raftq.spark.pipeline.recordings.archive": "raftq.spark.pipeline.recordings.export_files",
    "raftq.spark.pipeline.replaying.audience": "raftq.spark.pipeline.replaying.publish_listener",
    "raftq.tasks": "raftq.task_groups",
}
"""The current path for each released one."""

_EMPTIED_PACKAGE: Final = "raftq.spark.archives"
"""It imports as an empty package. As an alias, it would make Python load its modules a second time."""


class _AliasLoader(Loader):
    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(MOVED[module.__name__])


def find_moved(name: str) -> ModuleSpec | None:
    if name == _EMPTIED_PACKAGE:
        return ModuleSpec(name, None, is_package=True)
    return ModuleSpec(name, _AliasLoader()) if name in MOVED else None
