"""Serves every CONTROL operation (a request outside the data path) by its declaration in `raftq.base.wire.operations`.

A handler is a coroutine that returns its reply or raises its error:

    @serves(ops.GROUP_ADOPTED)
    async def group_adopted(call: ServerCall, fields: ops.InGroup) -> ops.Count:
        return {"count": adopted(call.machine, fields["queue"])}

The dispatcher validates the request, checks the feature level that the operation `needs`, forwards it to the
node named by `executor`, reserves memory for a reply of `page_bytes`, and confirms the leadership if the
operation is `linearizable`. It then runs the handler, and responds exactly once, also when the handler has
a bug or the node stops. `raftq.broker.server.access` has checked a client's permission before.

An operation's *executor* is the leader of the metadata group, of a queue group or of a partition, or any node.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from types import ModuleType
from typing import Any, Final, Generic, NoReturn, TypeVar, overload

from raftq.base import last_release
from raftq.base.ids import METADATA_GROUP, PartitionNumber, QueueId
from raftq.base.observability.logs import logger
from raftq.base.security.permissions import NODE_USER
from raftq.base.text.quantities import counted
from raftq.base.wire import cbor, errors
from raftq.base.wire import operations as ops
from raftq.base.wire.frames import FrameKind
from raftq.broker.metadata import Queue
from raftq.broker.queue.commands import Purge, PurgeDead, Redrive, Subscribe, Unsubscribe
from raftq.broker.queue.commands.decoding import decode
from raftq.broker.queue.commands.offset_commands import Cancel, SetCursor
from raftq.broker.queue.commands.retention_commands import SetHold
from raftq.broker.queue.commands.subscription_commands import OrderSeek, Seek, SetFilter, SetPolicy, Sweep
from raftq.broker.server.context import NodeContext
from raftq.broker.server.response_memory import MemoryNeed
from raftq.broker.server.routing.eager_tasks import EagerTasks
from raftq.broker.server.routing.metadata_confirmation import MetadataConfirmation, MetadataFreshness
from raftq.broker.server.routing.node_calls import NodeCalls
from raftq.broker.server.routing.request import Request
from raftq.broker.server.routing.response_sizes import read_need
from raftq.broker.server.routing.router import Router
from raftq.broker.server.routing.server_call import (
    CallDependencies,
    ChangeFilter,
    HandedOver,
    MetadataWaiters,
    ServerCall,
)
from raftq.errors import Busy, InvalidArgument, ProtocolError, QueueNotFound, UnsupportedVersion

_OF_PARTITION: Final = (
    Cancel
    | OrderSeek
    | Seek
    | Purge
    | PurgeDead
    | Redrive
    | SetCursor
    | SetFilter
    | SetPolicy
    | SetHold
    | Subscribe
    | Sweep
    | Unsubscribe
)
_LEADERS: Final = frozenset({"metadata leader", "group leader", "partition leader"})
_OF_ANY_LOG: Final = {each.name for each in (ops.LOG_EXTENT, ops.LOG_ENTRIES, ops.LOG_SNAPSHOT)}

_log = logger("raftq.server")

_LOOKUPS: Final = frozenset(
    each.name for each in (ops.READ_KEY, ops.READ_KEYS, ops.DEAD_LETTERS, ops.GROUP_LETTERS, ops.LOG_FIND)
)
"""The operations that change nothing, and whose pages are usually almost empty."""

_Fields = TypeVar("_Fields", bound=Mapping[str, object])
_Reply = TypeVar("_Reply", bound=Mapping[str, object])
_Owner = TypeVar("_Owner")
_Component = TypeVar("_Component")

Handler = Callable[[ServerCall, _Fields], Awaitable[_Reply]]
_Method = Callable[[_Owner, ServerCall, _Fields], Awaitable[_Reply]]


def route_to_executor(call: ServerCall, operation: ops.AnyOperation, fields: Mapping[str, Any]) -> None:
    """Check the feature level, and return only on the executor. Elsewhere, forward and end the handler."""
    rule, executor = operation.needs, operation.executor
    # The executor may be too old to know the operation, so this cannot be left to it.
    if rule is not None and not rule.at(call.context.host.identity.level):
        raise UnsupportedVersion(f"{rule.requirement}; `raftq cluster status` shows what the level waits for")
    if executor == "metadata leader" or (operation.name in _OF_ANY_LOG and not fields["group"]):
        call.lead(METADATA_GROUP)
    elif executor == "group leader":
        call.lead(call.router.queue_group(fields["group"]))
    elif executor == "partition leader":
        _lead_partition(call, fields)
    if rule is not None and executor in _LEADERS:
        machine = call.metadata if call.group.group == METADATA_GROUP else call.machine
        if not rule.at(machine.level):
            raise Busy("the feature level is being activated", retry_after=0.1)


def check_partitions(queue: Queue, numbers: Iterable[int]) -> None:
    """Refuse with InvalidArgument if the queue lacks one of these partitions."""
    if any(number >= len(queue.groups) for number in numbers):
        raise InvalidArgument(f"queue {queue.name!r} has {counted(len(queue.groups), 'partition')}")


def _lead_partition(call: ServerCall, fields: Mapping[str, Any]) -> None:
    """Route the request to the leader of its partition's current group.

    The `group` in the request may be outdated, so it counts only if this node does not know the partition.
    """
    key = _partition_of(call, fields)
    call.partition = key or call.partition
    if key is not None and (known := call.context.metadata.group_of(*key)) is not None:
        call.lead_partition(known, *key)
    elif key is None or "group" in fields:
        call.lead(call.router.queue_group(fields["group"]))
    else:
        _refuse_unknown(call, *key)


def _refuse_unknown(call: ServerCall, queue: QueueId, partition: PartitionNumber) -> NoReturn:
    """Fail a request for an unknown partition; the error is retriable only if the partition may yet appear.

    A producer would otherwise try for ever to open an epoch, and never find the next queue of that name.
    """
    if not call.metadata.was_deleted(queue):
        raise Busy(f"partition {partition} of queue {queue} is not known", retry_after=0.1)
    view = call.context.metadata
    if queue in view.closed:  # A deleted queue is closed only if it has moved to another cluster.
        call.fail(view.closed_error(queue))
    call.fail(QueueNotFound(f"queue {queue} was deleted"))


def _partition_of(call: ServerCall, fields: Mapping[str, Any]) -> tuple[QueueId, PartitionNumber] | None:
    """Return the partition that a request names: with a queue's `name` or id, or in a command's `header`."""
    if "name" in fields:
        queue = call.queue(fields["name"])
        check_partitions(queue, [fields["partition"]])
        return queue.queue, PartitionNumber(fields["partition"])
    if "header" not in fields:
        return fields["queue"], PartitionNumber(fields["partition"])
    if type(fields["header"]) is not bytes:
        raise ProtocolError("the header of a command must be bytes")
    command = decode(fields["header"])
    return (command.queue, command.partition) if isinstance(command, _OF_PARTITION) else None


class serves(Generic[_Fields, _Reply]):  # noqa: N801
    """Marks a function or method as the handler of an operation, for `OperationDispatcher.add`.

    `check` raises for fields that are invalid beyond their declared bounds. It runs before the request
    is forwarded, so that a caller does not keep retrying such a request while there is no leader.
    `remote_need` estimates a large reply that has no `page_bytes`, for a node that forwards the request.
    """

    def __init__(
        self,
        operation: ops.Operation[..., _Fields, _Reply],
        *,
        check: Callable[[_Fields], object] | None = None,
        remote_need: Callable[[NodeContext, _Fields], MemoryNeed] | None = None,
    ) -> None:
        self._remote_need = remote_need
        self._operation = operation
        self._check = check

    @overload
    def __call__(self, handler: Handler[_Fields, _Reply]) -> Handler[_Fields, _Reply]: ...
    @overload
    def __call__(self, handler: _Method[_Owner, _Fields, _Reply]) -> _Method[_Owner, _Fields, _Reply]: ...
    def __call__(self, handler: Any) -> Any:
        handler.operation, handler.check = self._operation, self._check
        handler.remote_need = self._remote_need
        return handler


class OperationDispatcher:
    """One node's handlers, and the requests that they are serving."""

    def __init__(self, context: NodeContext, router: Router, cluster: NodeCalls) -> None:
        self.handlers: dict[str, tuple[ops.AnyOperation, Handler[Any, Any]]] = {}
        # Keeps metadata commands that change nothing out of the log.
        changes = ChangeFilter()
        self.confirmation = MetadataConfirmation(context, cluster)
        freshness = MetadataFreshness(context, router, self.confirmation)
        waiters = MetadataWaiters(context)
        self._shared = CallDependencies(context, router, cluster, changes, waiters, freshness)
        self._tasks = EagerTasks(context.loop)  # Each runs at once, up to its first wait.
        for name, reply in last_release.FIXED_REPLIES.items():
            operation = ops.OPERATIONS.get(name) or ops.NODE_OPERATIONS[name]
            self.handlers[name] = operation, partial(_reply_with, reply)
        router.serve(FrameKind.CONTROL, self.handle)
        context.events.closed.listen(self._tasks.cancel)

    def add(self, owner: _Component) -> _Component:
        """Register the handlers that a module or an object defines, and return it."""
        for name, member in vars(owner if isinstance(owner, ModuleType) else type(owner)).items():
            if isinstance(operation := getattr(member, "operation", None), ops.Operation):
                assert operation.name not in self.handlers, f"{operation.name!r} has two handlers"
                self.handlers[operation.name] = operation, getattr(owner, name)
        return owner

    def handle(self, request: Request) -> None:
        """Validate a request and start its handler. Raises: InvalidArgument or ProtocolError."""
        fields = cbor.decode(request.body)
        name = fields.get("do")
        is_node = request.is_internal and request.user_id in {0, NODE_USER}
        if not (is_node and isinstance(name, str) and name in ops.NODE_OPERATIONS):
            ops.check_request(fields)
        operation, handler = self.handlers[fields.pop("do")]
        request.operation = operation.name
        request.is_long_poll |= operation.long_poll
        call = ServerCall(self._shared, request)
        self._tasks.run(self._serve(call, operation, handler, fields))
        call.has_waited = True

    async def _serve(
        self, call: ServerCall, operation: ops.AnyOperation, handler: Handler[Any, Any], fields: dict[str, Any]
    ) -> None:
        request = call.request
        try:
            if check := getattr(handler, "check", None):
                check(fields)
            if operation.page_bytes:
                request.queue = fields.get("queue", fields.get("name"))
                request.remote_need = partial(_remote_page_need, operation)
            elif estimate := getattr(handler, "remote_need", None):
                request.queue = fields["queue"]
                request.remote_need = partial(estimate, call.context, fields)
            route_to_executor(call, operation, fields)
            if operation.page_bytes and not call.router.reserve(request, _page_need(call, operation)):
                return
            if operation.linearizable:
                await call.read()
            try:
                reply = await handler(call, fields)
            except QueueNotFound as missing:
                await call.check_missing(missing)
                raise
        except HandedOver:  # It was forwarded, is parked, or has its response.
            pass
        except asyncio.CancelledError:
            request.fail(Busy("the node is stopping; retry on another", outcome="unknown"))
        except errors.WIRE_ERRORS as error:
            # A frame that has awaited the error still refers to it. This cycle would keep the
            # request's data until the next garbage collection, which is rare in a server.
            error.__traceback__ = None
            if call.has_waited:
                request.fail(error)
            else:
                call.router.refuse(request, error)
        except Exception as error:
            _log.exception("request failed", operation=operation.name)
            request.fail(error)
            if not isinstance(error, OSError):  # A bug, which must end a run of the simulator.
                report = {"message": f"{operation.name} failed", "exception": error}
                call.context.loop.call_exception_handler(report)
        else:
            request.answer_map(reply)


async def _reply_with(reply: _Reply, _call: ServerCall, _fields: object) -> _Reply:
    return reply


def _page_need(call: ServerCall, operation: ops.AnyOperation) -> MemoryNeed:
    """Estimate the memory for one page of results, which has a fixed size but holds at least one batch."""
    size = operation.page_bytes
    if operation.executor == "all group leaders":
        return _remote_page_need(operation)
    if operation.executor == "partition leader":
        partition = call.machine.partition_state(*call.partition)
        size = read_need(partition, start=0, max_bytes=size).wanted
    # With `may_try_small` it may run with less, and is repeated if the reply does not fit.
    return MemoryNeed(least=size, wanted=size, may_try_small=operation.name in _LOOKUPS)


def _remote_page_need(operation: ops.AnyOperation) -> MemoryNeed:
    size = operation.page_bytes
    return MemoryNeed(least=size, wanted=size, is_remote=True, may_try_small=operation.name in _LOOKUPS)
