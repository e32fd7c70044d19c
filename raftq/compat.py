"""Compatibility: keeps the released paths of moved packages and modules importable.

Programs import from them, and pickles name their classes by them. An old path resolves to the
same module object as the new one, and only when it is imported.
"""

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Final

NESTED: Final = {
    "raftq.backoff": "raftq.base.backoff",
    "raftq.backup": "raftq.copies.backup",
    "raftq.batch": "raftq.base.batch",
    "raftq.calls": "raftq.jobs.calls",
    "raftq.endings": "raftq.base.endings",
    "raftq.env": "raftq.base.env",
    "raftq.failures": "raftq.base.failures",
    "raftq.filters": "raftq.base.filters",
    "raftq.fitness": "raftq.checks",
    "raftq.host": "raftq.log.host",
    "raftq.ids": "raftq.base.ids",
    "raftq.launcher": "raftq.embedded.launcher",
    "raftq.levels": "raftq.base.levels",
    "raftq.limits": "raftq.base.limits",
    "raftq.log_replay": "raftq.log.log_replay",
    "raftq.machine": "raftq.log.machine",
    "raftq.metadata": "raftq.broker.metadata",
    "raftq.observability": "raftq.base.observability",
    "raftq.partition_copy": "raftq.broker.partition_copy",
    "raftq.placement": "raftq.base.placement",
    "raftq.platforms": "raftq.base.platforms",
    "raftq.presence": "raftq.broker.presence",
    "raftq.process_names": "raftq.base.process_names",
    "raftq.queue": "raftq.broker.queue",
    "raftq.queue_options": "raftq.base.queue_options",
    "raftq.raft": "raftq.log.raft",
    "raftq.redaction": "raftq.base.redaction",
    "raftq.reserved_names": "raftq.base.reserved_names",
    "raftq.security": "raftq.base.security",
    "raftq.server": "raftq.broker.server",
    "raftq.standby": "raftq.copies.standby",
    "raftq.storage": "raftq.log.storage",
    "raftq.stores": "raftq.copies.stores",
    "raftq.task_groups": "raftq.base.task_groups",
    "raftq.text": "raftq.base.text",
    "raftq.wire": "raftq.base.wire",
}
"""The current path of each package or module that was at the top. It is a prefix for all that a package contains."""

RENAMED: Final = {
    "raftq.calls.timing": "raftq.worker.timing",
    "raftq.client.answers": "raftq.client.results",
    "raftq.client.blocking_client": "raftq.client.blocking.client",
    "raftq.client.blocking_transaction": "raftq.client.blocking.transaction",
    "raftq.client.compat.task_names": "raftq.jobs.calls.task_names",
    "raftq.client.consumer": "raftq.client.consuming.consumer",
    "raftq.client.identity": "raftq.client.producing.identity",
    "raftq.client.leases": "raftq.client.consuming.leases",
    "raftq.client.producer": "raftq.client.producing.producer",
    "raftq.client.queue_info": "raftq.client.transport.queue_info",
    "raftq.client.reader": "raftq.client.consuming.reader",
    "raftq.client.receipts": "raftq.client.producing.receipts",
    "raftq.client.settle": "raftq.client.consuming.settle",
    "raftq.client.stats": "raftq.client.administration.stats",
    "raftq.client.task_names": "raftq.jobs.calls.task_names",
    "raftq.client.transaction": "raftq.client.transactions.transaction",
    "raftq.client.transport.cluster_link": "raftq.embedded.cluster_link",
    "raftq.client.url": "raftq.client.transport.url",
    "raftq.client.users": "raftq.client.administration.users",
    "raftq.queue.queries": "raftq.broker.queue.administration.queries",
    "raftq.queue.spans": "raftq.broker.queue.structures.spans",
}
"""The current path of each module that held a public or pickled name, or that a running release imports late."""

_OFFERED: Final = frozenset(("raftq.storage", "raftq.storage.reader"))
"""These stay real modules, so that type checkers and editors find them."""


def current_path(released: str) -> str | None:
    """Return where a module is now, or None if it has not moved."""
    if released in _OFFERED:
        return None
    if released in RENAMED:
        return RENAMED[released]
    for old, new in NESTED.items():
        if f"{released}.".startswith(f"{old}."):
            return new + released.removeprefix(old)
    return None


def released_path(current: str) -> str:
    """Return the path of a module that also the releases without nested packages can import."""
    for old, new in NESTED.items():
        if f"{current}.".startswith(f"{new}."):
            return old + current.removeprefix(new)
    return current


class _AliasLoader:
    """Gives Python the target itself. A placeholder in `sys.modules` would reach other threads that import it."""

    def __init__(self, target: str) -> None:
        self._target = target
        self._target_spec: ModuleSpec | None = None

    def create_module(self, _spec: ModuleSpec) -> ModuleType:
        module = import_module(self._target)
        self._target_spec = module.__spec__
        return module

    def exec_module(self, module: ModuleType) -> None:
        module.__spec__ = self._target_spec  # Python has replaced it by that of the alias.


def _exists(name: str) -> bool:
    """Look for a module without importing its packages, as `importlib.util.find_spec` would.

    A finder runs under Python's global import lock, so an import in it can deadlock with one in another thread.
    """
    _raftq, *packages, module = name.split(".")
    folders = ["/".join((root, *packages)) for root in sys.modules["raftq"].__path__]
    return name in sys.modules or PathFinder.find_spec(module, folders) is not None


def find_moved(name: str) -> ModuleSpec | None:
    """Find an old path. A running process of an earlier release calls this too, after an upgrade in place."""
    target = current_path(name)
    if target is None or not _exists(target):
        return None
    return ModuleSpec(name, _AliasLoader(target))  # type: ignore[arg-type]  # `importlib.abc` is slow to import.
