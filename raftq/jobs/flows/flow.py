"""The public `Flow`, a workflow: it collects the calls of a series of steps, and stores them as one job."""

from collections.abc import Callable, Mapping
from typing import Any, Final, ParamSpec, Self

import msgspec

from raftq.base.text.parsing import parse_size, shown
from raftq.errors import InvalidArgument, MessageTooLarge
from raftq.jobs.calls.flows.plan import CALLS_MAX, FORMAT, PLAN_BYTES_MAX, FlowPlan, PlannedCall
from raftq.jobs.calls.format import FLOW_TASK, scoped_dedup_id
from raftq.jobs.calls.log_names import FLOWS_QUEUE
from raftq.jobs.core.settings import Settings
from raftq.jobs.core.task_options import key_bytes
from raftq.jobs.core.trace_headers import trace_headers
from raftq.jobs.definitions import TaskRegistry
from raftq.jobs.flows.planning import check_queue, check_task, planned
from raftq.jobs.flows.queues import unencrypted
from raftq.jobs.job import Job, JobBackend
from raftq.jobs.task import Task

Arguments = ParamSpec("Arguments")

_OVERHEAD_BYTES: Final = 1_024
"""Bytes reserved in the flow's message for its own call and the encryption."""
_BYTES_PER_CALL: Final = 8
"""Bytes reserved for a comma, and for the size of a step."""


class Flow:
    """Steps of calls, stored when their `with` or `async with` block ends. `Jobs.flow` returns it.

    Workers enqueue each step once all jobs of the previous one have succeeded. After an exception
    in the block, nothing is stored. If storing raises a `RaftqError`, its `outcome` says whether the
    flow may be stored; it is never stored in part. With a `dedup_id`, it is safe to repeat the block.
    """

    def __init__(
        self, tasks: TaskRegistry, settings: Settings, backend: Callable[[], JobBackend], dedup_id: object = None
    ) -> None:
        given_id = key_bytes(dedup_id, "dedup_id")
        self._dedup_id = scoped_dedup_id(given_id, queue_name=FLOWS_QUEUE, task_name=FLOW_TASK) if given_id else None
        self._tasks = tasks
        self._settings = settings
        self._backend = backend  # Returns the cluster's client, or the recorder of `Jobs.testing`.
        self._calls: list[PlannedCall] = []
        self._step_sizes: list[int] = []
        self._on_failure: PlannedCall | None = None
        self._headers = trace_headers()
        self._bytes = _OVERHEAD_BYTES + len(msgspec.json.encode(self._headers))
        self._options: dict[str, Mapping[str, Any]] = {}
        """The options of each queue that the flow uses, by its name."""
        self._looked_up: dict[str, Mapping[str, Any] | None] = {}
        """What the backend has said of each queue, used or not."""
        self._job: Job[Any] | None = None
        self._is_open = False
        self._is_used = False

    @property
    def job(self) -> Job[Any]:
        """The flow's job, after the block. Its result is that of the last call.

        Raises:
            InvalidArgument: The flow is not stored.
        """
        if self._job is None:
            raise InvalidArgument("a flow has its job once its `with` block has ended and stored it")
        return self._job

    def add(self, task: Task[Arguments, Any], /, *args: Arguments.args, **kwargs: Arguments.kwargs) -> None:
        """Add a call to the current step. Later changes to its arguments have no effect.

        In a plain `with` block, a queue's first call may ask the cluster about it, for at most two seconds.

        Args:
            task: A task of the same `Jobs`, or the result of its `using`.
            *args: The task's positional arguments.
            **kwargs: Its keyword arguments.

        Raises:
            InvalidCall: As for `Task.enqueue`.
            MessageTooLarge: The call is too large for its queue, or the flow would exceed 10,000 calls or 4 MiB.
            InvalidArgument: The task has `unique` or `dedup_id`, its queue has no `dedup_window`, or this
                is outside the block.
        """
        self._append(task, args, kwargs)
        if self._step_sizes:
            self._step_sizes[-1] += 1
        else:
            self._step_sizes.append(1)

    def then(self, task: Task[Arguments, Any], /, *args: Arguments.args, **kwargs: Arguments.kwargs) -> None:
        """Begin the next step with a call. It raises as `add` does.

        Args:
            task: As for `add`.
            *args: The task's positional arguments.
            **kwargs: Its keyword arguments.
        """
        self._append(task, args, kwargs)
        self._step_sizes.append(1)

    def on_failure(self, task: Task[Arguments, Any], /, *args: Arguments.args, **kwargs: Arguments.kwargs) -> None:
        """Set the one call that is enqueued each time the flow fails. An abort is no failure. It raises as `add` does.

        Args:
            task: As for `add`. Its `current().failure` has the flow's id and the cause.
            *args: The task's positional arguments.
            **kwargs: Its keyword arguments.
        """
        if self._on_failure is not None:
            raise InvalidArgument("a flow has one on_failure; let that task enqueue further ones")
        self._on_failure = self._plan_call(task, args, kwargs)

    def _append(self, task: Task[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        if len(self._calls) >= CALLS_MAX:
            raise MessageTooLarge(
                f"a flow has at most {CALLS_MAX} calls; give each call several items, or let a task start the next flow"
            )
        self._calls.append(self._plan_call(task, args, kwargs))

    def _plan_call(self, task: Task[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> PlannedCall:
        if not self._is_open:
            raise InvalidArgument("add calls inside the block: `with jobs.flow() as flow:`")
        if not isinstance(task, Task) or task._tasks is not self._tasks:  # noqa: SLF001
            raise InvalidArgument(f"a flow takes a task of its own `Jobs`, and then the arguments, not {shown(task)}")
        check_task(task._definition)  # noqa: SLF001
        outgoing = task._outgoing(args, kwargs)  # noqa: SLF001
        queue = self._settings.queue(outgoing.queue_name)
        options = self._options_of(outgoing.queue_name)
        check_queue(outgoing, queue, options)
        self._backend().check_key(outgoing)
        plans = self._options_of(FLOWS_QUEUE)  # A flow's one message is called its plan.
        # Only a queue that exists lacks the option. A missing one is created to suit the calls.
        if options.get("encrypted") and "encrypted" not in plans:
            raise unencrypted(self._settings.queue(FLOWS_QUEUE), queue)
        call = planned(outgoing)
        self._reserve_bytes(len(msgspec.json.encode(call)) + _BYTES_PER_CALL, plans)
        return call

    def _options_of(self, queue_name: str) -> Mapping[str, Any]:
        if queue_name not in self._looked_up:
            self._looked_up[queue_name] = self._backend().options_of(queue_name)
        if queue_name not in self._options:
            options = self._looked_up[queue_name]
            if options is None:
                options = self._tasks.new_queue(self._settings, queue_name)
            self._options[queue_name] = options
            self._bytes += len(queue_name) + _BYTES_PER_CALL
        return self._options[queue_name]

    def _reserve_bytes(self, size: int, plans: Mapping[str, Any]) -> None:
        limit = parse_size(plans.get("max_message_bytes") or PLAN_BYTES_MAX, "max_message_bytes")
        if self._bytes + size > limit:
            raise MessageTooLarge(
                f"with this call the flow would have {self._bytes + size} bytes, and the "
                f"max_message_bytes of {self._settings.queue(FLOWS_QUEUE)!r} is {limit}; store the "
                "data elsewhere and pass references"
            )
        self._bytes += size

    def __enter__(self) -> Self:
        if self._is_used:
            raise InvalidArgument("a flow is used once; call `jobs.flow()` for another")
        self._is_open = self._is_used = True
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        plan = self._close()
        if error_type is None:
            backend = self._backend()
            self._job = Job(backend.run(backend.send_flow(plan, self._dedup_id)), backend, self._tasks)

    async def __aenter__(self) -> Self:
        # `add` cannot await. Its lookups would block the event loop, and any embedded node on it.
        backend = self._backend()
        names = [FLOWS_QUEUE, *sorted(self._tasks.declared_queues())]
        options = await backend.run_async(backend.read_options(names))
        self._looked_up = dict(zip(names, options, strict=True))
        return self.__enter__()

    async def __aexit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        plan = self._close()
        if error_type is None:
            backend = self._backend()
            self._job = Job(await backend.run_async(backend.send_flow(plan, self._dedup_id)), backend, self._tasks)

    def _close(self) -> FlowPlan:
        self._is_open = False
        calls, self._calls = self._calls, []
        encrypted = [name for name, options in self._options.items() if options.get("encrypted")]
        return FlowPlan(
            format=FORMAT,
            calls=calls,
            step_sizes=self._step_sizes,
            on_failure=self._on_failure,
            encrypted_queues=tuple(name for name in encrypted if name != FLOWS_QUEUE),
            headers=self._headers,
        )
