"""Dispatches CONTROL requests to the handlers that components register in their constructors."""

from collections.abc import Callable, Mapping
from typing import Any, TypeVar

from raftq.server.routing.request import Reply, Request
from raftq.wire import operations as ops

Fields = TypeVar("Fields", bound=Mapping[str, object])
_Reply = TypeVar("_Reply", bound=Mapping[str, object])

OperationHandler = Callable[[Request[_Reply], Fields], None]
"""Takes the request and its decoded fields; responds now or later, or raises a RaftqError."""


class Operations:
    """One node's handlers. `raftq.server.access` has checked a client's permission."""

    def __init__(self) -> None:
        self.handlers: dict[str, OperationHandler[Any, Any]] = {}

    def register(
        self, operation: ops.Operation[..., Fields, Reply], handler: OperationHandler[Reply, Fields]
    ) -> None:
        assert operation.name not in self.handlers, f"{operation.name!r} is registered twice"
        self.handlers[operation.name] = handler
