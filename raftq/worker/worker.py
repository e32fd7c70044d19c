"""The public `Worker`: its options, its client thread and its event loop."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import AsyncExitStack, contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, Unpack

from raftq import BlockingFederatedMessage, BlockingMessage, FederatedMessage, Message, QueueClient
from raftq.base.env.network import parse_address
from raftq.base.env.service_manager import ServiceManager
from raftq.base.filters import Filter, encode_filter
from raftq.base.ids import DEFAULT_SUBSCRIPTION, QueueId
from raftq.base.limits import BACKOFF_US_MAX, SECOND
from raftq.base.platforms import require_posix
from raftq.base.task_groups import cancel_all, together
from raftq.base.text.parsing import Duration, Size, duration_us, shown
from raftq.client.internal.messages import Settler
from raftq.client.internal.requests import BaseClient, ControlRequests, announce_outages
from raftq.client.internal.settings import ClientOptions
from raftq.client.internal.threads import Bridge
from raftq.errors import InvalidArgument, RaftqError
from raftq.federation.internal.workers import ClusterOptions, WorkerClient
from raftq.worker.burst import BurstWaiter
from raftq.worker.dispatch import DispatchOptions, JobDispatcher, JobRunner, PolledConsumer, WorkerStats
from raftq.worker.forks import default_signals_in_forks
from raftq.worker.handlers import (
    CANCEL_SECONDS,
    CrossLoopSettler,
    HandlerRunner,
    Submit,
    UserHandler,
    clean_up_loop,
    run_loop,
)
from raftq.worker.health import WorkerHealth
from raftq.worker.hooks import Hook, Hooks, Middleware
from raftq.worker.jobs import SupervisedHandler, WorkerFacts, allows_async_middleware, runs_alone
from raftq.worker.loading import check_handler, is_async
from raftq.worker.logs import log
from raftq.worker.main_thread import MainThread, gets_main_thread, saved_signals, suits_main_thread
from raftq.worker.new_subscription import describe_new, is_missing
from raftq.worker.notifying import WorkerNotifier
from raftq.worker.pool import ProcessPool
from raftq.worker.process import pickled, setup_for
from raftq.worker.recurring import ScheduleSender
from raftq.worker.recycling import ProcessLimits
from raftq.worker.schedule import Schedule, check_schedules
from raftq.worker.shutdown import ShutdownDeadline, StopSignals, kill_subprocesses, limit_exit
from raftq.worker.tick_filter import TickFilterWarning

CONCURRENCY_MAX: Final = 1_000
"""A consumer that sizes its own prefetch must be able to fill this many slots."""
PROCESSES_MAX: Final = 256

_is_refused = ContextVar("raftq_worker_is_refused", default=False)


class Worker:
    """Calls a function for each message of a queue: `raftq.Worker(handle, "jobs").run()`.

    A message is acknowledged when the handler returns and nacked when it raises, unless the handler
    has settled it. Messages with the same key are handled one at a time, except on a queue without
    order that is fair or limited per key. A separate thread extends the messages' visibility timeouts, and
    reconnects without limit.

    Args:
        handler: Takes the message. An `async def` gets a `Message` and runs on the event loop of
            `run` or `serve`; any other function gets a `BlockingMessage` and runs on a thread.
        queue: The name of the queue, or a list of names. Several queues share the handlers fairly.
        url: The cluster; None uses `RAFTQ_URL`.
        concurrency: How many handlers run at once in each process; at most 1,000 in all.
        processes: Run the handlers in this many other processes, 1 to 256, and restart those that
            die. Each imports the main module and the handler. None runs them in this process.
        max_tasks: With `processes`: replace a process after it has handled this many messages.
        max_memory: With `processes`: replace a process whose resident memory exceeds this after a
            handler, in bytes or as text such as "500MB". Its other handlers finish first.
        subscription: The subscription to consume. It must exist, unless `filter` is given.
        filter: The subscription's filter, as for `subscribe`. The worker creates the subscription
            with it, and fails if the subscription exists and has never had it.
        backoff: Seconds before the first retry, doubled with each failure and shortened at random
            by up to half. None uses the queue's `backoff`, or half a second if it has none.
        max_backoff: The longest delay that the worker asks for, in seconds. None is a minute, or
            5 minutes if a `backoff` is named.
        shutdown_timeout: Seconds that running handlers get to finish after `stop`.
        prefetch: The most unacknowledged messages of each queue; None sizes it from the handling rate.
            0 fetches only for free slots, so that a message is seldom requeued before it has run.
        visibility_timeout: Seconds until the messages of an unreachable worker are redelivered.
            None follows the subscription's setting.
        max_handling_time: Seconds after which a message is nacked and its handler stopped. Without
            `processes`, only an async handler can be stopped. None uses the queue's setting.
        federation: `url` is the home cluster of a federation. The worker consumes every part of each
            queue and follows moves. Messages have the attribute `cluster`, and `prefetch` is per part.
        cluster_options: With `federation`: options for single clusters, as for `AsyncFederatedClient`.
        middleware: Functions that take the message and return a context manager. Each is entered
            around the handler, in its thread or task, the first one outermost. An async handler may
            also have async ones. They see its exception and cannot suppress it; if one raises, the
            message fails.
        on_start: Called without arguments in each process that runs handlers, before the first one.
            An `async def` runs on their event loop, any other function on a thread. If it raises,
            the process handles nothing.
        on_stop: Called likewise after the last handler, unless `on_start` has failed or the process
            is killed. It gets at most 10 seconds, and its exception is logged.
        schedules: Recurring messages to send, each a `Schedule`. Any number of workers may have the
            same one, and its queue need not be one that they consume.
        admin_listen: `HOST:PORT` on which to serve `/health/live`, `/health/ready` and `/metrics`.
        burst: Stop once nothing in the queues is ready or running, here or in another worker. Delayed
            messages and retries stay for a later worker. Of `schedules`, it sends only the ticks that are due.
        **client_options: Options of `AsyncClient`, such as `timeout` and `encryption_keys`.

    Attributes:
        stats: Counts of handler calls: `succeeded`, `failed` and `abandoned`.
        admin_address: The address of the admin port while it is open, and otherwise None.

    Raises:
        InvalidArgument: The handler or an option is not valid.
    """

    def __init__(
        self,
        handler: UserHandler,
        queue: str | Sequence[str],
        *,
        url: str | None = None,
        concurrency: int = 1,
        processes: int | None = None,
        max_tasks: int | None = None,
        max_memory: Size | None = None,
        subscription: str = DEFAULT_SUBSCRIPTION,
        filter: Filter | None = None,  # noqa: A002
        backoff: Duration | None = None,
        max_backoff: Duration | None = None,
        shutdown_timeout: Duration = 25.0,
        prefetch: int | None = None,
        visibility_timeout: Duration | None = None,
        max_handling_time: Duration | None = None,
        federation: bool = False,
        cluster_options: ClusterOptions | None = None,
        middleware: Sequence[Middleware] = (),
        on_start: Hook | None = None,
        on_stop: Hook | None = None,
        schedules: Sequence[Schedule] = (),
        admin_listen: str | None = None,
        burst: bool = False,
        **client_options: Unpack[ClientOptions],
    ) -> None:
        check_handler(handler)
        self._hooks = Hooks.read(middleware, on_start, on_stop)
        self._hooks.check(allows_async_middleware=allows_async_middleware(handler))
        self._schedules = _listed(schedules, "schedules")
        check_schedules(self._schedules)
        slots = _slots(concurrency, processes)
        _check_prefetch(prefetch, slots)
        _check_filter(filter, subscription, federation=federation)
        if cluster_options and not federation:
            raise InvalidArgument("cluster_options needs federation=True")
        if processes is not None:
            pickled(handler)
            pickled(self._hooks)
        self.stats = WorkerStats()
        self._handler = handler
        self._queues = _queue_names(queue)
        self._concurrency = concurrency
        self._processes = processes
        self._limits = ProcessLimits.read(max_tasks, max_memory, processes)
        self._submit: Submit | None = None
        """Passes work to the main thread, if the handler runs there."""
        self._policy = DispatchOptions(
            slots,
            None if backoff is None else _seconds(backoff, "backoff"),
            None if max_backoff is None else _seconds(max_backoff, "max_backoff"),
            _seconds(max_handling_time or 0, "max_handling_time") or None,
            fetches_ahead=prefetch != 0,
            # A supervised handler, as of `Jobs` or Django, has hooks around each job, as for its result.
            supervised=handler if isinstance(handler, SupervisedHandler) else None,
        )
        self._deadline = ShutdownDeadline(_seconds(shutdown_timeout, "shutdown_timeout"))
        self._health = WorkerHealth(self._queues, slots, self._deadline)
        self._notifier = WorkerNotifier(self._health)
        self._admin_listen = None if admin_listen is None else parse_address(str(admin_listen))
        self.admin_address: str | None = None
        self._url = url
        self._client_options = client_options
        self._cluster_options = (cluster_options or {}) if federation else None
        self._consumer_options: dict[str, Any] = {
            "subscription": subscription,
            "filter": filter,
            "prefetch": None if prefetch == 0 else prefetch,
            "visibility_timeout": visibility_timeout,
            "max_handling_time": max_handling_time,
        }
        self._is_burst = burst
        self._is_raftq_command = False
        self._has_run = False
        self._running: tuple[asyncio.AbstractEventLoop, JobDispatcher] | None = None

    def run(self) -> None:
        """Handle messages until `stop` is called; raises as `serve` does.

        On the main thread SIGTERM and SIGINT call `stop`, and a second signal forces it. If a
        handler then keeps this call from returning, the process is ended within 5 seconds after
        `shutdown_timeout`. Nor do non-daemon threads delay the program's exit beyond that.
        """
        require_posix("a raftq worker")
        run_loop(self._run(self._signals(_nothing), None))

    def run_as_command(
        self,
        report: Callable[[], None],
        *,
        must_return: bool = False,
        is_raftq_command: bool = False,
        service: ServiceManager | None = None,
    ) -> None:
        """Internal: `run` for a process that ends with it. `report` prints the result."""
        self._is_raftq_command = is_raftq_command
        with self._notifier.reporting_to(service or ServiceManager(), runs_handlers_here=self._processes is None):
            self._run_on_best_thread(report, must_return=must_return)

    def _run_on_best_thread(self, report: Callable[[], None], *, must_return: bool) -> None:
        signals = self._signals(report)
        keeps_thread = must_return or self._processes
        if keeps_thread or not gets_main_thread(self._handler, self._concurrency, self._hooks):
            run_loop(self._run(signals, report))
            return
        # If a handler does not return, neither does this.
        with signals.installed():
            thread = MainThread(after=saved_signals())
            self._submit = thread.submit
            thread.serve_during(self._run(signals, report))

    def _signals(self, report: Callable[[], None]) -> StopSignals:
        return StopSignals(self._deadline, lambda force: self.stop(force=force), report)

    async def _run(self, signals: StopSignals, report: Callable[[], None] | None) -> None:
        deadline = self._deadline
        with default_signals_in_forks(), signals.installed():
            try:
                await self.serve()
            finally:
                status = int(self.stats.abandoned > 0)
                is_hurried = status or not deadline.left()
                await clean_up_loop(CANCEL_SECONDS / 2 if is_hurried else deadline.closing_seconds())
                if signals.count:
                    limit_exit(deadline, status, is_exiting=report is not None)
        if report is not None:
            if status and signals.count:
                kill_subprocesses()
            report()

    async def serve(self) -> None:
        """Handle messages in the running event loop until `stop` is called or the task is cancelled.

        Both shut down gracefully. No signal handlers are installed.

        Raises:
            QueueNotFound: The queue does not exist or was deleted.
            InvalidArgument: An option is not valid, a handler process cannot start, `on_start`
                has failed, a schedule's queue is not fit for it, or this worker has already run.
            RaftqError: Another error that retrying cannot cure.
        """
        require_posix("a raftq worker")
        if self._has_run:
            raise InvalidArgument("a worker runs once; create another one")
        if _is_refused.get():
            raise InvalidArgument('importing the handler runs a worker; put that under `if __name__ == "__main__":`')
        self._has_run = True
        with default_signals_in_forks(), self._serving_admin():
            await self._serve()

    @contextmanager
    def _serving_admin(self) -> Iterator[None]:
        """Open the admin port. Raises: InvalidArgument."""
        if self._admin_listen is None:
            yield
            return
        from raftq.worker.admin import serving  # noqa: PLC0415 - its imports are slow.

        try:
            with serving(self._admin_listen, self._health) as self.admin_address:
                yield
        finally:
            self.admin_address = None

    async def _serve(self) -> None:
        runner: JobRunner
        if self._processes is None:
            runner = HandlerRunner(self._handler, self._concurrency, self._hooks, self._submit)
        else:
            setup = setup_for(
                self._handler, self._concurrency, self._hooks, self._limits, is_raftq_command=self._is_raftq_command
            )
            runner = ProcessPool(
                setup,
                self._processes,
                self._deadline.grace_seconds,
                # It tells which messages may have crashed a consumer, and so get a process to themselves.
                runs_alone=partial(runs_alone, self._policy.supervised),
            )
        bridge = Bridge.for_this_process()  # The client's thread and its event loop.
        loop = bridge.call(asyncio.get_running_loop)
        done = asyncio.wrap_future(asyncio.run_coroutine_threadsafe(self._dispatch(bridge, runner), loop))
        cancelled: asyncio.CancelledError | None = None
        try:
            while not done.done():
                try:
                    await asyncio.wait([done])
                except asyncio.CancelledError as error:
                    self.stop(force=cancelled is not None)
                    cancelled = error
            done.result()
        finally:
            bridge.stop()
        if cancelled is not None:
            raise cancelled

    def stop(self, *, force: bool = False) -> None:
        """Begin a graceful shutdown and return at once. Safe from any thread, and from a handler.

        Prefetched messages are requeued, and running handlers get `shutdown_timeout` to finish.
        After that their messages are requeued too, without counting a failure.

        Args:
            force: Do not wait for running handlers.
        """
        self._deadline.start(force=force)
        self._notifier.note_stopping()
        if running := self._running:
            loop, dispatcher = running
            with suppress(RuntimeError):  # The loop has just closed.
                loop.call_soon_threadsafe(dispatcher.stop)

    async def _dispatch(self, bridge: Bridge, runner: JobRunner) -> None:
        """Connect, and run the dispatcher until it stops. This runs on the client's thread."""
        async with AsyncExitStack() as stack:
            self._notifier.start(stack)
            stack.push_async_callback(runner.close, 0)
            client, consumers = self._connect(bridge, stack)
            if self._processes is not None or self._schedules:
                connecting = asyncio.create_task(_connect_early(client))
                stack.push_async_callback(cancel_all, [connecting])
            sender = None
            if self._schedules:
                sender = ScheduleSender(
                    self._schedules, self._url, self._client_options, self._cluster_options, self._filter_warning()
                )
                stack.push_async_callback(sender.close)
            dispatcher = JobDispatcher(
                consumers, runner, self._policy, self.stats, self._deadline, sender,
                health=self._health, prepare=partial(self._open_handler, client),
                burst=self._burst(client),
            )  # fmt: skip
            self._running = asyncio.get_running_loop(), dispatcher
            try:
                if not self._deadline.is_started:
                    await dispatcher.run()
            finally:
                self._running = None

    async def _open_handler(self, client: QueueClient[Any]) -> None:
        self._notifier.note_handlers_started()
        if isinstance(client, WorkerClient):  # A federation's consumers bypass `before_consuming`.
            await together(self._announce_subscription(client, queue) for queue in self._queues)
        if self._policy.supervised is None:
            return
        has_processes = self._processes is not None
        has_main_thread = self._submit is not None
        if has_processes:
            has_main_thread = suits_main_thread(self._handler, self._concurrency, self._hooks)
        facts = WorkerFacts(has_processes, has_main_thread, self._policy.max_handling_time)
        await self._policy.supervised.open(client, facts)

    def _filter_warning(self) -> TickFilterWarning:
        """Return what warns if the subscription's filter would drop a schedule's messages."""
        options = self._consumer_options
        wanted = encode_filter(options["filter"])
        return TickFilterWarning(self._queues, options["subscription"], wanted)

    async def _announce_subscription(self, client: QueueClient[Any], queue: str) -> None:
        """Warn if the worker's filter will create its subscription."""
        subscription = self._consumer_options["subscription"]
        has_filter = self._consumer_options.get("filter") is not None
        if has_filter and await is_missing(client.describe_queue(queue), subscription):
            log.warning("subscribing: %s", describe_new(queue, subscription))

    def _burst(self, client: QueueClient[Any]) -> BurstWaiter | None:
        if not self._is_burst:
            return None
        subscription = self._consumer_options["subscription"]
        describe = partial(client.describe_queue, subscription=subscription)
        supervised = self._policy.supervised
        return BurstWaiter(self._consumed_queues, describe, supervised.has_other_work if supervised else None)

    def _consumed_queues(self) -> list[str]:
        supervised = self._policy.supervised
        return [queue for queue in self._queues if supervised is None or queue not in supervised.left_out]

    def _connect(self, bridge: Bridge, stack: AsyncExitStack) -> tuple[QueueClient[Any], Sequence[PolledConsumer]]:
        """Create the client, which `stack` closes, and a consumer for each queue."""
        is_blocking = self._processes is None and not is_async(self._handler)
        # A settler acks, nacks and extends messages. The wrapper passes a handler's calls to the client's thread.
        wrap: Callable[[Settler], Settler] = bridge.wrap if is_blocking else CrossLoopSettler
        if self._processes is not None:
            wrap = _unwrapped
        url, options, each = self._url, self._client_options, self._consumer_options
        if self._cluster_options is None:
            kind: type[Any] = BlockingMessage if is_blocking else Message
            client = _ConsumingClient(url, kind, wrap, **options)
            client.before_consuming = self._announce_subscription
            announce_outages(client)
            stack.push_async_callback(client.close)
            # Unlike a consumer's lookups, this one does not fall back on the cache.
            self._watch(partial(ControlRequests(client).current_queue_id, self._queues[0]), stack)
            return client, [client.consumer(queue, reconnect=True, **each) for queue in self._queues]
        kind = BlockingFederatedMessage if is_blocking else FederatedMessage
        federation = WorkerClient(url, kind, wrap, cluster_options=self._cluster_options, **options)
        announce_outages(federation)
        stack.push_async_callback(federation.close)
        consumers = [federation.polled_consumer(queue, **each) for queue in self._queues]
        self._watch(consumers[0].current_info, stack)
        return federation, consumers

    def _watch(self, look_up: Callable[[], Awaitable[object]], stack: AsyncExitStack) -> None:
        if self._admin_listen is not None:
            watching = asyncio.create_task(self._health.watch(look_up))
            stack.push_async_callback(cancel_all, [watching])


class _ConsumingClient(BaseClient[Any]):
    """The worker's client for a single cluster, with a hook before the first receive."""

    before_consuming: Callable[[QueueClient[Any], str], Awaitable[None]]
    """Called with a queue once the cluster has responded, and before the first receive."""

    async def _before_receiving(self, queue: str, _queue_id: QueueId, /) -> None:
        await self.before_consuming(self, queue)


async def _connect_early(client: QueueClient[Any]) -> None:
    """Connect while processes and schedules start, so that a missing cluster is announced at once."""
    with suppress(RaftqError):  # The first request reports it.
        await client.connect()


def _unwrapped(settler: Settler) -> Settler:
    return settler


@contextmanager
def refusing_workers() -> Iterator[None]:
    """Refuse to run a worker during the block. In a handler process's import, it would start more processes."""
    token = _is_refused.set(True)
    try:
        yield
    finally:
        _is_refused.reset(token)


def _nothing() -> None:
    pass


def _slots(concurrency: int, processes: int | None) -> int:
    if not isinstance(concurrency, int) or not 1 <= concurrency <= CONCURRENCY_MAX:
        raise InvalidArgument(f"concurrency is 1 to {CONCURRENCY_MAX}, not {shown(concurrency)}")
    if processes is None:
        return concurrency
    if not isinstance(processes, int) or not 1 <= processes <= PROCESSES_MAX:
        raise InvalidArgument(f"processes is 1 to {PROCESSES_MAX}, not {shown(processes)}")
    if processes * concurrency > CONCURRENCY_MAX:
        raise InvalidArgument(
            f"processes times concurrency is at most {CONCURRENCY_MAX}, not {processes * concurrency}"
        )
    return processes * concurrency


def _check_prefetch(prefetch: int | None, slots: int) -> None:
    if isinstance(prefetch, int) and prefetch != 0 and prefetch < slots:
        raise InvalidArgument(
            f"prefetch is 0 or at least the number of handlers that run at once, {slots}, not {prefetch}"
        )


def _check_filter(wanted: Filter | None, subscription: str, *, federation: bool) -> None:
    """Refuse a filter before any process starts or any hook runs."""
    if not encode_filter(wanted):
        return
    if subscription == DEFAULT_SUBSCRIPTION:
        raise InvalidArgument(f"the subscription {subscription!r} cannot have a filter; name another subscription")
    if federation:
        raise InvalidArgument("a federated queue cannot have a filter; use a queue of one cluster")


def _listed(items: Iterable[Any], name: str) -> list[Any]:
    if not isinstance(items, Iterable) or isinstance(items, str):
        raise InvalidArgument(f"{name} is a list, not {type(items).__name__}")
    return list(items)


def _queue_names(queue: str | Sequence[str]) -> list[str]:
    names = list(queue) if isinstance(queue, Iterable) and not isinstance(queue, str) else [queue]
    if not names or not all(isinstance(name, str) for name in names):
        raise InvalidArgument(f"queue is a name or a list of names, not {shown(queue)}")
    return list(dict.fromkeys(names))


def _seconds(value: Duration, name: str) -> float:
    return duration_us(value, name, high_us=BACKOFF_US_MAX) / SECOND
