"""The public `Jobs`: an application's tasks, its connection and its workers.

Most processes only enqueue, so the code of a worker, a check or the testing mode is imported when one starts.
"""

import os
import sys
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from datetime import tzinfo
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final, NamedTuple, ParamSpec, Protocol, TypeVar, Unpack, overload
from uuid import UUID
from weakref import WeakSet

import raftq.jobs
import raftq.worker
from raftq.base.connection_variables import KEYS_VARIABLE, URL_VARIABLE
from raftq.base.env.process import process_lock
from raftq.base.env.threads import offload
from raftq.base.ids import DEFAULT_SUBSCRIPTION
from raftq.base.installation import LATE_MODULES, require_own_client
from raftq.base.text.parsing import Duration, parse_duration
from raftq.client.internal.client_thread import ClientThread
from raftq.client.internal.setting_checks import ClientOptions
from raftq.errors import InvalidArgument, InvalidQueueName
from raftq.jobs.batch import Batch
from raftq.jobs.calls.log_names import FLOWS_QUEUE
from raftq.jobs.cluster_backend import ClusterBackend
from raftq.jobs.core.app_settings import RESULTS_LOG, Settings, with_keys
from raftq.jobs.core.findings import CheckReport
from raftq.jobs.core.task_options import TaskOptions
from raftq.jobs.core.time_limits import require_main_thread
from raftq.jobs.definitions import (
    TaskDefinition,
    TaskRegistry,
    check_function,
    exception_classes,
    expiry_seconds,
    remote_function,
    task_name,
)
from raftq.jobs.flows.flow import Flow
from raftq.jobs.job import Job, JobBackend
from raftq.jobs.on_failure import check_signatures
from raftq.jobs.task import AsyncTask, Task, read_on_failure
from raftq.jobs.worker_plan import Reduction, WorkerPlan
from raftq.worker.hooks import Hook, Hooks, Middleware
from raftq.worker.loading import is_async

if TYPE_CHECKING:
    from raftq.jobs.handler import JobHandler
    from raftq.jobs.testing import RecordingBackend

Arguments = ParamSpec("Arguments")
Result = TypeVar("Result")
Template = str | bytes | Callable[..., str | bytes | int | UUID | None]
Errors = type[BaseException] | tuple[type[BaseException], ...]

LATE_MODULES.extend(["raftq.jobs.handler", "raftq.worker.worker"])  # For `Jobs.worker`.

_CONNECTION: Final = frozenset({"url", *ClientOptions.__annotations__})


class _Decorator(Protocol):
    @overload
    def __call__(
        self, function: Callable[Arguments, Coroutine[Any, Any, Result]], /
    ) -> AsyncTask[Arguments, Result]: ...
    @overload
    def __call__(self, function: Callable[Arguments, Result], /) -> Task[Arguments, Result]: ...


class _Connection(NamedTuple):
    """A backend, and the values of the environment variables when it was created."""

    backend: ClusterBackend
    variables: list[str | None]


class Jobs:
    """An application's tasks: `jobs = Jobs("raftq://127.0.0.1:7400")`, and then `@jobs.task`.

    Create it once, at the top level of a module. It connects on first use. Threads, event loops and
    forked children may share it.

    Args:
        url: The cluster; None uses `RAFTQ_URL`.
        queue_prefix: Goes before each queue's name. Give one to each application that shares a cluster.
        queues: Options of `create_queue`, by queue name. They apply when a queue is created on first use.
            A starting worker also raises its `delivery_limit` and `dedup_window` to them.
        queue_options: Such options for every queue.
        results_ttl: Seconds for which a result is kept. None is a day. A starting worker raises the log's to it.
        results_options: More options for that log, such as `partitions` and `max_message_bytes`.
        unknown_task_timeout: Seconds for which a job waits for a worker that knows its task.
        middleware: Functions that take a job's message and return a context manager, plain or async.
            Each is entered around every task, the first one outermost, and outside a worker's own.
        on_start: A plain or async function that each process of a worker calls before its first job.
        on_stop: Like `on_start`, but called after the last job.
        **client_options: Options of `AsyncClient`, such as `timeout` and `token`. Without
            `encryption_keys`, it reads `RAFTQ_ENCRYPTION_KEYS`. A queue that a key fits is created encrypted,
            and a plain one takes no new calls, unless its options have `"encrypted": False`.

    Raises:
        InvalidArgument: An option is not valid.
    """

    def __init__(
        self,
        url: str | None = None,
        *,
        queue_prefix: str = "",
        queues: Mapping[str, Mapping[str, Any]] | None = None,
        queue_options: Mapping[str, Any] | None = None,
        results_ttl: Duration | None = None,
        results_options: Mapping[str, Any] | None = None,
        unknown_task_timeout: Duration = "1h",
        middleware: Sequence[Middleware] = (),
        on_start: Hook | None = None,
        on_stop: Hook | None = None,
        **client_options: Unpack[ClientOptions],
    ) -> None:
        self._given: dict[str, Any] = {
            "url": url,
            "queue_prefix": queue_prefix,
            "queues": queues or {},
            "queue_options": queue_options or {},
            "results_options": results_options or {},
            "unknown_task_timeout": unknown_task_timeout,
            **client_options,
        }
        if results_ttl is not None:
            self._given["results_ttl"] = results_ttl
        self._settings = Settings.read(self._given)
        self._settings.queue(RESULTS_LOG)  # It checks the prefix.
        self._hooks = Hooks.read(middleware, on_start, on_stop)
        self._hooks.check(allows_async_middleware=True)
        self._configured: dict[str, Any] = {}
        """The arguments of `configure`, which handler processes repeat."""
        self.app_module: str | None = None
        """Internal: what `--app` has imported. It may set up what the tasks need, so processes import it first."""
        self._tasks = TaskRegistry(self._settings)
        self._connection: _Connection | None = None
        self._open_backends = WeakSet[ClusterBackend]()
        """That of `_connection`, and replaced ones that a job or a call still uses."""
        self._recording: RecordingBackend | None = None  # In `testing`, it replaces the cluster.

    @property
    def settings(self) -> Settings:
        """Internal."""
        return self._settings

    def configure(self, url: str | None = None, **client_options: Unpack[ClientOptions]) -> None:
        """Change the connection, for an address that is not known at import, such as an embedded node's.

        It applies to later calls and workers. Omitted options keep their values.

        Args:
            url: The cluster.
            **client_options: Options of `AsyncClient`.

        Raises:
            InvalidArgument: An option is not valid.
        """
        configured = self._configured | client_options
        if url is not None:
            configured["url"] = url
        settings = Settings.read(self._given | configured)
        for task in self._tasks:
            settings.check_key_name(task.queue_name)
        self._settings = self._tasks.settings = settings
        self._configured = configured
        self._connection = None  # It closes once no job and no call uses it.

    @overload
    def task(self, function: Callable[Arguments, Coroutine[Any, Any, Result]], /) -> AsyncTask[Arguments, Result]: ...
    @overload
    def task(self, function: Callable[Arguments, Result], /) -> Task[Arguments, Result]: ...
    @overload
    def task(
        self,
        /,
        *,
        name: str | None = None,
        queue: str = "default",
        priority: int = 0,
        key: Template | None = None,
        dedup_id: Template | None = None,
        unique: Template | None = None,
        expires: Duration | None = None,
        delivery_limit: int | None = None,
        backoff: Duration | None = None,
        reject_on: Errors = (),
        on_failure: Task[..., Any] | None = None,
        soft_time_limit: Duration | None = None,
        max_handling_time: Duration | None = None,
        keep_result: bool = False,
        cron: str | None = None,
        every: Duration | None = None,
        timezone: str | tzinfo | None = None,
        catch_up: Duration | None = None,
    ) -> _Decorator: ...

    def task(
        self,
        function: Callable[..., Any] | None = None,
        /,
        *,
        name: str | None = None,
        queue: str = "default",
        priority: int = 0,
        key: Template | None = None,
        dedup_id: Template | None = None,
        unique: Template | None = None,
        expires: Duration | None = None,
        delivery_limit: int | None = None,
        backoff: Duration | None = None,
        reject_on: Errors = (),
        on_failure: Task[..., Any] | None = None,
        soft_time_limit: Duration | None = None,
        max_handling_time: Duration | None = None,
        keep_result: bool = False,
        cron: str | None = None,
        every: Duration | None = None,
        timezone: str | tzinfo | None = None,
        catch_up: Duration | None = None,
    ) -> Any:
        """Declare a plain or async function as a task: `@jobs.task`, or `@jobs.task(queue="mail")`.

        Args:
            function: The decorated function. Its annotations name the types of values that are not plain JSON.
            name: By default `module.function`. A task in the main module needs one.
            queue: The name of its queue, without the prefix.
            priority: -100 to 100. Higher ones run first; with ten levels, 1 to 20 share one.
            key: Jobs with the same key run one at a time, in order. It is a format string over the
                arguments, such as "order-{order_id}", or a function that takes them.
            dedup_id: Given like `key`. Only the first call with an id runs within the queue's
                `dedup_window`, and later ones return the same job, unless that was cancelled or has expired.
                A call has no id if all fields are None, and is refused if only some are.
            unique: Given like `key`. A call returns a waiting job with the same value, and enqueues nothing,
                if that job's due time, priority and key suit the call. A running job does not count.
            expires: Seconds after a job is due at which it expires, if it is waiting, also for a retry.
            delivery_limit: The number of attempts. None is the queue's, by default 70.
            backoff: Seconds before the first retry, which double up to 5 minutes. Without it, the queue's pause
                applies: by default half a second, which doubles up to a minute.
            reject_on: These exceptions make the job dead at once.
            on_failure: A task that is enqueued with the same arguments when the job becomes dead,
                also by an expiry or a crash. It may run more than once.
            soft_time_limit: After this many seconds an async task is cancelled, and a plain one gets
                a `TimeoutError`, for which it needs the worker's main thread.
            max_handling_time: After this many seconds the attempt fails. Only a worker with
                processes can stop a plain task.
            keep_result: Store the return value or the traceback, for `results_ttl`.
            cron: Also run it without arguments at these times, as in a crontab.
            every: In place of `cron`: seconds between runs.
            timezone: The zone of `cron`. None means UTC.
            catch_up: The latest missed run is skipped once it is this old. By default it runs after any outage.

        Raises:
            InvalidArgument: An option is not valid, or another task has the name.
        """
        options = {
            "key": key, "dedup_id": dedup_id, "delivery_limit": delivery_limit, "backoff": backoff,
            "soft_time_limit": soft_time_limit, "max_handling_time": max_handling_time,
        }  # fmt: skip
        timing = {"cron": cron, "every": every, "timezone": timezone, "catch_up": catch_up}

        def declare(function: Callable[..., Any]) -> Task[..., Any]:
            full_name = task_name(function, name)
            with _naming_task(full_name):
                check_function(function)
                definition = TaskDefinition(
                    name=full_name, function=function, queue_name=queue, options=TaskOptions.read(options),
                    is_async=is_async(function), priority=priority, reject_on=exception_classes(reject_on),
                    on_failure=read_on_failure(on_failure, self._tasks),
                    keep_result=bool(keep_result), unique=unique, expires=expiry_seconds(expires),
                    timing={option: value for option, value in timing.items() if value is not None},
                )  # fmt: skip
                return self._add(definition)

        return declare if function is None else declare(function)

    def _add(self, definition: TaskDefinition) -> Task[..., Any]:
        definition.check(self._settings)
        check_signatures(definition)
        self._tasks.add(definition)
        kind = AsyncTask if definition.is_async else Task
        return kind(definition, self._tasks, self._backend)

    def remote(
        self,
        name: str,
        *,
        queue: str = "default",
        priority: int = 0,
        key: Template | None = None,
        dedup_id: Template | None = None,
        unique: Template | None = None,
        expires: Duration | None = None,
        keep_result: bool = False,
    ) -> Task[..., Any]:
        """Return a task to enqueue without importing its code. This application's workers do not run it.

        Its calls take only keywords. The sender applies the options below, so repeat those that the task declares.

        Args:
            name: The name that its workers know, such as "billing.charge".
            queue: The name of its queue, without the prefix.
            priority: As for `task`.
            key: As for `task`. A format string names keyword arguments.
            dedup_id: Given like `key`.
            unique: Given like `key`.
            expires: As for `task`.
            keep_result: Store the result even if the task does not declare that.

        Raises:
            InvalidArgument: An option is not valid.
        """
        function = remote_function(name)
        with _naming_task(task_name(function, name or "")):
            definition = TaskDefinition(
                name=name,
                function=function,
                queue_name=queue,
                options=TaskOptions.read({"key": key, "dedup_id": dedup_id}),
                is_async=False,
                is_remote=True,
                priority=priority,
                reject_on=(),
                keep_result=bool(keep_result),
                timing={},
                unique=unique,
                expires=expiry_seconds(expires),
            )
            definition.check(self._settings)
        self._tasks.add_sender(definition, queue)
        return Task(definition, self._tasks, self._backend)

    def batch(self) -> Batch:
        """Collect calls, and send them at the end of the block: `with jobs.batch() as batch:`."""
        return Batch(self._tasks, self._backend)

    def flow(self, *, dedup_id: str | bytes | int | UUID | None = None) -> Flow:
        """Collect steps of calls that run one after the other: `with jobs.flow() as flow:`.

        Args:
            dedup_id: Only the application's first flow with this id runs within a day, and later ones get
                its job. A flow that was cancelled or aborted does not count. None is no id.

        Raises:
            InvalidArgument: The id has another type.
        """
        return Flow(self._tasks, self._settings, self._backend, dedup_id)

    def get(self, id: str) -> Job[Any]:  # noqa: A002 - it is the name of `Job.id`.
        """Return the job with this id, from any process. It needs the permission `receive`.

        Args:
            id: A job's `id`, or any text.

        Raises:
            JobNotFound: No job has this id, or raftq has forgotten it.
            RaftqError: The cluster is unavailable.
        """
        backend = self._backend()
        return Job(backend.run(backend.find(id)), backend, self._tasks)

    async def aget(self, id: str) -> Job[Any]:  # noqa: A002
        """The async form of `get`.

        Args:
            id: As for `get`.
        """
        backend = self._backend()
        return Job(await backend.run_async(backend.find(id)), backend, self._tasks)

    def worker(self, queues: str | Sequence[str] | None = None, **worker_options: Any) -> "raftq.worker.Worker":
        """Return a `Worker` for the tasks, and their schedules. Call its `run` or `serve`.

        Args:
            queues: The names to consume, without the prefix; by default those of all tasks.
            **worker_options: Options of `Worker`, except `subscription`, `filter` and `federation`. A client's
                options apply only to the worker's own; `configure` also reaches what tasks enqueue.

        Raises:
            InvalidArgument: An option is not valid.
        """
        if "raftq.jobs.handler" not in sys.modules:
            require_own_client("raftq.worker")
        from raftq.jobs.handler import JobHandler  # noqa: PLC0415

        plan = self._plan(queues, worker_options)
        connection = {name: worker_options.pop(name) for name in _CONNECTION & worker_options.keys()}
        settings = self._settings_with(connection)
        more_schedules = worker_options.pop("schedules", ())
        backend = None if connection else self._backend
        return raftq.worker.Worker(
            JobHandler(settings, self._tasks, plan, hooks=self._hooks, backend=backend),
            [settings.queue(name) for name in plan.queue_names],
            url=settings.url,
            schedules=[*(each.schedule for each in plan.schedules), *more_schedules],
            **settings.client,
            **worker_options,
        )

    def check(
        self,
        queues: str | Sequence[str] | None = None,
        *,
        progress: Callable[[int, int], None] | None = None,
        **worker_options: Any,
    ) -> CheckReport:
        """Check before a deploy that a worker would fit the cluster and its waiting jobs. Nothing is changed.

        Args:
            queues: As for `worker`.
            progress: Called on another thread with the number of jobs read so far, and their total.
            **worker_options: As for `worker`.

        Raises:
            InvalidArgument: An option is not valid.
            RaftqError: The cluster is unavailable, or refuses the login.
        """
        from raftq.jobs.checking.assess import assess  # noqa: PLC0415
        from raftq.jobs.checking.gather import gather  # noqa: PLC0415
        from raftq.jobs.deployment import JobsDeployment  # noqa: PLC0415

        self.worker(queues, **worker_options)  # It checks the options, and does not connect.
        plan = self._plan(queues, worker_options)
        connection = {name: worker_options[name] for name in _CONNECTION & worker_options.keys()}
        settings = self._settings_with(connection)
        time_limit = worker_options.get("max_handling_time") or 0
        work = plan.workload(
            self._tasks,
            has_processes=worker_options.get("processes") is not None,
            max_handling_time=parse_duration(time_limit, "max_handling_time"),
        )
        deployment = JobsDeployment(
            settings=settings,
            work=work,
            other_schedules=worker_options.get("schedules", ()),
            tasks=self._tasks,
            plan=plan,
            is_whole=queues is None,
        )
        with closing(ClientThread(settings.url, settings.client)) as thread:
            facts = thread.run(gather(thread.client, deployment, progress or (lambda *_: None)))
        return assess(deployment, facts)

    def _plan(self, queues: str | Sequence[str] | None, worker_options: Mapping[str, Any]) -> WorkerPlan:
        _check_worker_options(worker_options)
        names = self._queue_names(queues)
        if worker_options.get("concurrency", 1) != 1:
            require_main_thread(task for name in names for task in self._tasks.on(name))
        schedules = [each for task in self._tasks if (each := task.schedule(self._settings))]
        has_processes = worker_options.get("processes") is not None
        # The plan says which queues the worker consumes, and which schedules it sends.
        plan = WorkerPlan(names, schedules, self._reduction() if has_processes else None)
        if queues is None:
            plan = plan._replace(omitted_queues=self._omitted_queues(names))
        return plan

    def _queue_names(self, given: str | Sequence[str] | None) -> list[str]:
        declared = sorted(self._tasks.own_queues())
        if given is None:
            return declared or ["default"]
        names = list(given) if isinstance(given, Iterable) and not isinstance(given, str) else [given]
        if RESULTS_LOG in names:
            raise InvalidArgument(f"the queue {RESULTS_LOG!r} is the log of results, and has no jobs")
        if FLOWS_QUEUE in names:
            raise InvalidArgument(f"every worker runs flows; leave out the queue {FLOWS_QUEUE!r}")
        for name in declared:
            in_cluster = self._settings.queue(name)
            if in_cluster in names and in_cluster not in declared:
                raise InvalidArgument(f"name a queue without its prefix: {name!r}, not {in_cluster!r}")
        return list(dict.fromkeys(names))

    def _omitted_queues(self, consumed: Sequence[str]) -> list[str]:
        """Return the queues that only the settings name. Their tasks may not be imported in this process."""
        settings = self._settings
        all_options = [settings.queue_options, *settings.queues.values()]
        dead_letter_queues = {options.get("dead_letter_queue") for options in all_options}
        names = settings.queues.keys() - {*consumed, *self._tasks.named_queues(), RESULTS_LOG}
        return sorted(name for name in names if settings.queue_prefix + name not in dead_letter_queues)

    def _reduction(self) -> Reduction:
        """Return the recipe (as for `__reduce__`) with which a handler process rebuilds the handler.

        The process imports the tasks' modules, and finds this object as a global of one of them.
        """
        modules = [getattr(task.function, "__module__", "") for task in self._tasks]
        modules = [name for name in dict.fromkeys(modules) if name in sys.modules]
        if self.app_module is not None:
            modules.insert(0, self.app_module)
        for module in [*modules, *list(sys.modules)]:
            for name, value in list(getattr(sys.modules.get(module), "__dict__", {}).items()):
                if value is self:
                    return _load_handler, (module, name, modules, self._configured)
        raise InvalidArgument("with processes, the `Jobs` object must be assigned at the top level of a module")

    @contextmanager
    def testing(self) -> "Iterator[raftq.jobs.Recorded]":
        """Record each `enqueue` of the block, in every thread, and run none until `drain`.

        It needs no cluster. The application's middleware runs. Schedules, time limits, `on_start` and
        `on_stop` do not apply.
        """
        from raftq.jobs.testing import RecordingBackend  # noqa: PLC0415

        outer, recording = (self._recording, RecordingBackend(self._settings, self._tasks, self._hooks))
        self._recording = recording
        try:
            yield recording.recorded
        finally:
            self._recording = outer

    def close(self) -> None:
        """Disconnect now, and not only when the program ends. Earlier `Job` objects stop working.

        A later `enqueue` or `get` connects again.
        """
        with process_lock():
            self._connection = None
            backends = list(self._open_backends)
            self._open_backends.clear()
        for backend in backends:
            backend.close()

    async def aclose(self) -> None:
        """The async form of `close`."""
        await offload(self.close)

    def _backend(self) -> JobBackend:
        """Return the current backend, replacing it if an environment variable such as `RAFTQ_URL` has changed."""
        if self._recording is not None:
            return self._recording
        variables = [os.environ.get(name) for name in (URL_VARIABLE, KEYS_VARIABLE)]
        connection = self._connection
        if connection is None or connection.variables != variables:
            connection = self._connect(self._settings_with({}), variables)
        return connection.backend

    def _connect(self, settings: Settings, variables: list[str | None]) -> _Connection:
        """Create the backend, unless another thread has just done so. This makes no request."""
        with process_lock():
            connection = self._connection
            if connection is None or connection.variables != variables:
                backend = ClusterBackend(settings, self._tasks)
                self._open_backends.add(backend)
                connection = self._connection = _Connection(backend, variables)
            return connection

    def _settings_with(self, client_options: dict[str, Any]) -> Settings:
        """Return the settings with these client options, completed from the environment."""
        return Settings.read(with_keys(self._given | self._configured | client_options))


def _load_handler(module: str, name: str, all_modules: list[str], configured: dict[str, Any]) -> "JobHandler":
    """Import the application in a handler process, and build its handler."""
    from raftq.jobs.handler import JobHandler  # noqa: PLC0415

    for each in all_modules:
        import_module(each)
    jobs: Jobs = getattr(import_module(module), name)
    jobs.configure(**configured)
    tasks, hooks, backend = jobs._tasks, jobs._hooks, jobs._backend  # noqa: SLF001
    return JobHandler(jobs.settings, tasks, WorkerPlan(), hooks=hooks, backend=backend)


def _check_worker_options(options: Mapping[str, Any]) -> None:
    if options.get("federation"):
        raise InvalidArgument("the id of a job names no cluster, so `Jobs` cannot use a federation")
    if options.get("filter") is not None:
        raise InvalidArgument("a worker of tasks takes no filter; give the tasks separate queues")
    if options.get("subscription", DEFAULT_SUBSCRIPTION) != DEFAULT_SUBSCRIPTION:
        raise InvalidArgument(
            f"the status of a job is that in the subscription {DEFAULT_SUBSCRIPTION!r}, so its worker "
            "cannot consume another"
        )


@contextmanager
def _naming_task(name: str) -> Iterator[None]:
    try:
        yield
    except (InvalidArgument, InvalidQueueName) as error:
        raise type(error)(f"task {name!r}: {error}") from None
