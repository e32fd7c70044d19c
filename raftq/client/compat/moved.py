"""Compatibility: keeps the released module paths of `raftq.client` importable, and released pickles loadable.

Programs import from them, and pickles name their classes by them. An old path resolves to the
same module object as the new one, and only when it is imported. This stays as long as programs
written against releases 0.1.0 to 0.3.0 are supported.
"""

import sys
from collections.abc import Callable
from dataclasses import fields
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, Final, TypeVar

Class = TypeVar("Class", bound=type)

_PREFIX: Final = "raftq.client."

MOVED: Final = {
    "acks": "consuming.acks",
    "admin": "administration.queues",
    "answers": "results",
    "blocking.docstrings": "blocking.wrappers",
    "blocking.scaling": "blocking.client",
    "blocking.users": "blocking.client",
    "blocking_client": "blocking.client",
    "blocking_transaction": "blocking.transaction",
    "connection": "transport.connection",
    "consumer": "consuming.consumer",
    "gathered": "transactions.transaction_buffer",
    "identity": "producing.identity",
    "in_hand": "consuming.unacked",
    "leaders": "transport.leaders",
    "leases": "consuming.leases",
    "many": "producing.many",
    "moved": "compat.moved",
    "outbox": "producing.outbox",
    "outgoing": "producing.outgoing",
    "prefetch": "consuming.prefetch",
    "producer": "producing.producer",
    "queue_info": "transport.queue_info",
    "reader": "consuming.reader",
    "receipts": "producing.receipts",
    "receive": "consuming.receive",
    "reconnect": "consuming.reconnect",
    "retry": "transport.retry",
    "routing": "transport.routing",
    "session": "transport.session",
    "settle": "consuming.settle",
    "stats": "administration.stats",
    "suspects": "consuming.suspects",
    "tls": "transport.tls",
    "transaction": "transactions.transaction",
    "url": "transport.url",
    "users": "administration.users",
}
"""Released module name to current module name, both relative to `raftq.client`."""


class MovedModules(MetaPathFinder, Loader):
    """An import hook for the names in `MOVED`."""

    def find_spec(
        self, fullname: str, _path: object = None, _target: object = None
    ) -> ModuleSpec | None:
        is_moved = fullname.startswith(_PREFIX) and fullname.removeprefix(_PREFIX) in MOVED
        return ModuleSpec(fullname, self) if is_moved else None

    def exec_module(self, module: ModuleType) -> None:
        name = module.__name__.removeprefix(_PREFIX)
        sys.modules[module.__name__] = import_module(_PREFIX + MOVED[name])


def added_fields(*names: str) -> Callable[[Class], Class]:
    """Let a slotted dataclass load the pickles of releases that lacked these fields, as None.

    Such a pickle is a list of values without names, so give `names` in the order of their releases.
    """

    def restore(self: Any, state: list[object]) -> None:
        every = [each.name for each in fields(self)]
        lacking = names[len(names) - (len(every) - len(state)) :]
        stored = [name for name in every if name not in lacking]
        for name, value in (dict.fromkeys(names) | dict(zip(stored, state, strict=True))).items():
            object.__setattr__(self, name, value)

    def decorate(kind: Class) -> Class:
        setattr(kind, "__setstate__", restore)  # noqa: B010 - mypy refuses the assignment.
        return kind

    return decorate
