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
    "raftq.client.identity": "raftq.client.producing.identity",
    "raftq.client.in_hand": "raftq.client.consuming.unacked",
    "raftq.client.leaders": "raftq.client.transport.leaders",
    "raftq.client.leases": "raftq.client.consuming.leases",
    "raftq.client.many": "raftq.client.producing.many",
    "raftq.client.moved": "raftq.client.compat.pickles",
    "raftq.client.outbox": "raftq.client.producing.outbox",
    "raftq.client.outgoing": "raftq.client.producing.outgoing",
    "raftq.client.prefetch": "raftq.client.consuming.prefetch",
    "raftq.client.producer": "raftq.client.producing.producer",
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
    "raftq.client.url": "raftq.client.transport.url",
    "raftq.client.users": "raftq.client.administration.users",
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
    "raftq.jobs.core.calls": "raftq.calls.format",
    "raftq.jobs.ids": "raftq.calls.ids",
    "raftq.past.replay": "raftq.log_replay",
    "raftq.pending": "raftq.pending_connections",
    "raftq.queue.moving.unfolding": "raftq.queue.moving.compat",
    "raftq.queue.queries": "raftq.queue.administration.queries",
    "raftq.queue.spans": "raftq.queue.structures.spans",
    "raftq.spark.archives.audit": "raftq.spark.audits.archives.audit",
    "raftq.spark.archives.cache": "raftq.spark.audits.archives.cache",
    "raftq.spark.archives.evidence": "raftq.spark.audits.archives.evidence",
    "raftq.spark.archives.expectations": "raftq.spark.audits.archives.expectations",
    "raftq.spark.archives.parts": "raftq.spark.audits.archives.parts",
    "raftq.spark.archives.results": "raftq.spark.audits.archives.results",
    "raftq.spark.logs.removed": "raftq.spark.logs.absent",
    "raftq.spark.pipeline.client": "raftq.spark.client",
    "raftq.spark.pipeline.connection": "raftq.spark.connection",
    "raftq.spark.pipeline.recordings.archive": "raftq.spark.pipeline.recordings.export_files",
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
