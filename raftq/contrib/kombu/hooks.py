"""Connects the transport to Celery, which tells a transport neither its timeouts nor of a shutdown.

The wrappers only set deadlines that this transport reads, so other brokers behave as before.
"""

import math
from collections.abc import Callable, Mapping
from functools import wraps
from typing import Any, Final

from kombu.exceptions import OperationalError

from raftq.base.platforms import exit_unless_posix, is_posix
from raftq.base.text.parsing import parse_duration
from raftq.contrib.kombu import deadlines, worker
from raftq.contrib.kombu.logs import log
from raftq.contrib.kombu.transport import Transport

MIN_REQUEST_SECONDS: Final = 3.0
"""A shorter timeout for replies or results must still leave time for an election."""
_CONNECT_SECONDS: Final = 4.0
_OUTAGE_SECONDS: Final = 1.0
"""A publish with a shorter timeout can fail without an outage, on every attempt of its task."""
_BROADCAST_TIMEOUT_AT: Final = 5
"""The position of `timeout` among the arguments of `Control.broadcast`."""


def install() -> None:
    """Wrap Celery's methods that take timeouts, and connect to its signals. Raises: ImportError without Celery."""
    from celery import Celery, signals  # noqa: PLC0415 - kombu works without Celery.
    from celery.app.control import Control  # noqa: PLC0415
    from celery.app.defaults import DEFAULTS  # noqa: PLC0415
    from celery.result import AsyncResult, ResultSet  # noqa: PLC0415

    send_task, default_policy = Celery.send_task, dict(DEFAULTS["task_publish_retry_policy"])

    @wraps(send_task)
    def limited_send_task(app: Any, *arguments: Any, **options: Any) -> Any:
        seconds = publish_seconds(app.conf, options, default_policy)
        try:
            with deadlines.limit(total=seconds):
                return send_task(app, *arguments, **options)
        except OperationalError as error:
            if seconds >= _OUTAGE_SECONDS and (task := app.current_worker_task):
                _on_task_error(task, task.request.id, error)
            raise

    Celery.send_task = limited_send_task
    Control.broadcast = _limited(Control.broadcast, _BROADCAST_TIMEOUT_AT, default=1.0)
    AsyncResult.get = AsyncResult.wait = _limited(AsyncResult.get, 0)
    ResultSet.join_native = _limited(ResultSet.join_native, 0)
    signals.worker_init.connect(_on_worker_init, weak=False)
    signals.task_internal_error.connect(_on_task_error, weak=False)
    signals.worker_shutting_down.connect(_on_shutdown, weak=False)


def publish_seconds(conf: Any, options: Mapping[str, Any], default_policy: Mapping[str, Any]) -> float:
    """How long `apply_async` may take with these settings and options."""
    if given := [options[name] for name in ("timeout", "confirm_timeout") if options.get(name)]:
        return float(min(given))
    retries = conf.task_publish_retry if options.get("retry") is None else options["retry"]
    policy = {**(conf.task_publish_retry_policy or {}), **(options.get("retry_policy") or {})}
    timeout = (conf.broker_transport_options or {}).get("timeout")
    attempt = float(conf.broker_connection_timeout or _CONNECT_SECONDS)
    if timeout is not None:
        try:
            attempt = parse_duration(timeout, "timeout")
        except ValueError:  # The transport reports it, unless it is another broker's option.
            return math.inf
    if not retries or (timeout is not None and policy == default_policy):
        return attempt
    if policy.get("max_retries") is None:
        return math.inf
    return float(attempt + policy["max_retries"] * (attempt + (policy.get("interval_max", 1) or 0)))


def _limited(method: Callable[..., Any], timeout_at: int, default: float | None = None) -> Callable[..., Any]:
    """Wrap a method, so that its argument `timeout` also limits each request to the cluster."""

    @wraps(method)
    def limited(self: Any, *arguments: Any, **options: Any) -> Any:
        is_positional = len(arguments) > timeout_at
        timeout = arguments[timeout_at] if is_positional else options.get("timeout", default)
        seconds = math.inf if timeout is None else max(timeout, MIN_REQUEST_SECONDS)
        with deadlines.limit(per_request=seconds):
            return method(self, *arguments, **options)

    return limited


def _on_worker_init(sender: Any, **_: Any) -> None:
    from billiard import current_process  # noqa: PLC0415 - only workers need these.
    from celery.worker.consumer import Gossip, Mingle  # noqa: PLC0415

    if sender is None:
        return
    if not is_posix():
        if isinstance(sender.app.connection_for_read().transport, Transport):
            exit_unless_posix("a Celery worker on raftq")  # Celery would only log an exception.
        return
    conf = sender.app.conf
    worker.current = worker.CeleryWorker(sender)
    # billiard pickles this for every process that it spawns, now or as a replacement.
    current_process()._config["raftq"] = worker.current  # noqa: SLF001
    if isinstance(sender.app.connection_for_read().transport, Transport):
        _announce_cold_shutdowns(sender)
        Mingle.sync = _unless_disk_is_full(Mingle.sync)
    Mingle.compatible_transports = {*Mingle.compatible_transports, Transport.driver_type}
    # With gossip, every worker's heartbeats are written to a queue of every other worker.
    if (conf.broker_transport_options or {}).get("gossip"):
        Gossip.compatible_transports = {*Gossip.compatible_transports, Transport.driver_type}


def _unless_disk_is_full(sync: Callable[[Any, Any], None]) -> Callable[[Any, Any], None]:
    """Wrap Celery's mingle step. A worker consumes only after its broadcast, which a full disk refuses."""

    @wraps(sync)
    def sync_if_possible(step: Any, consumer: Any) -> None:
        transport = consumer.connection.transport
        if isinstance(transport, Transport) and transport.is_disk_full():
            log.warning("mingle is skipped, because the cluster's disk is full")
        else:
            sync(step, consumer)

    return sync_if_possible


def _announce_cold_shutdowns(controller: Any) -> None:
    """Set the exit code as soon as the soft shutdown is over.

    Celery's signal handler first cancels the tasks and publishes their states. In an outage that
    would have no grace period, and its error would end the handler and leave the worker running.
    """
    wait = controller.wait_for_soft_shutdown

    def wait_and_announce() -> None:
        wait()
        controller.state.should_terminate = 1

    controller.wait_for_soft_shutdown = wait_and_announce


def _on_task_error(sender: Any, task_id: str, exception: BaseException, **_: Any) -> None:
    """Have a task redelivered if an outage lost its retry, its result or a task that it sent.

    With RabbitMQ the outage also loses the task's ack. Here the ack would arrive afterwards.
    """
    if worker.current is not None and isinstance(exception, OperationalError) and sender.acks_late:
        worker.current.note_failed_publish(str(task_id))


def _on_shutdown(**_: Any) -> None:
    if worker.current is not None:
        worker.current.note_shutdown()
