"""Connects the transport to Celery, which tells a transport neither its timeouts nor of a shutdown.

Each wrapper prevents a hang, and leaves applications and workers of other brokers as they are.
"""

import math
import os
from collections.abc import Callable, Mapping
from functools import cache, wraps
from typing import Any, Final

from raftq.base.platforms import exit_unless_posix
from raftq.base.text.parsing import parse_duration
from raftq.contrib.kombu import deadlines, worker
from raftq.contrib.kombu.logs import log
from raftq.contrib.kombu.transport import Transport

MIN_REQUEST_SECONDS: Final = 3.0
"""A shorter timeout for replies or results must still leave time for an election."""
_CONNECT_SECONDS: Final = 4.0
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
        seconds = publish_seconds(app.conf, options, default_policy) if _uses_raftq(app) else math.inf
        with deadlines.limit(total=seconds):
            return send_task(app, *arguments, **options)

    Celery.send_task = limited_send_task
    Control.broadcast = _limited(Control.broadcast, _BROADCAST_TIMEOUT_AT, default=1.0)
    AsyncResult.get = AsyncResult.wait = _limited(AsyncResult.get, 0)
    ResultSet.join_native = _limited(ResultSet.join_native, 0)
    signals.worker_init.connect(_on_worker_init, weak=False)


def _uses_raftq(app: Any) -> bool:
    return "raftq" in str(app.conf.broker_transport or app.conf.broker_write_url).partition("://")[0]


def publish_seconds(conf: Any, options: Mapping[str, Any], default_policy: Mapping[str, Any]) -> float:
    """How long `apply_async` may take with these settings and options."""
    if given := [options[name] for name in ("timeout", "confirm_timeout") if options.get(name)]:
        return float(min(given))
    retries = conf.task_publish_retry if options.get("retry") is None else options["retry"]
    policy = {**(conf.task_publish_retry_policy or {}), **(options.get("retry_policy") or {})}
    timeout = (conf.broker_transport_options or {}).get("timeout")
    attempt = float(conf.broker_connection_timeout or _CONNECT_SECONDS)
    if timeout is not None:
        attempt = parse_duration(timeout, "timeout")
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
        seconds = math.inf if timeout is None or not _uses_raftq(self.app) else max(timeout, MIN_REQUEST_SECONDS)
        with deadlines.limit(per_request=seconds):
            return method(self, *arguments, **options)

    return limited


def _on_worker_init(sender: Any, **_: Any) -> None:
    from billiard import current_process  # noqa: PLC0415 - only workers need these.
    from celery import signals  # noqa: PLC0415
    from celery.worker.consumer import Gossip  # noqa: PLC0415

    if sender is None or not isinstance(sender.app.connection_for_read().transport, Transport):
        return
    exit_unless_posix("a Celery worker on raftq")  # Celery would only log an exception.
    _install_in_worker()
    writing = sender.app.connection_for_write().transport
    worker.current = worker.CeleryWorker(sender, writing.cluster if isinstance(writing, Transport) else "")
    shutdown = worker.shutdown = worker.Shutdown(*os.pipe())
    # billiard pickles this for every process that it spawns, now or as a replacement.
    current_process()._config["raftq"] = shutdown  # noqa: SLF001
    signals.worker_shutting_down.connect(lambda **_: shutdown.begin(), weak=False)
    _announce_cold_shutdowns(sender, shutdown)
    # With gossip, every worker's heartbeats are written to a queue of every other worker.
    if (sender.app.conf.broker_transport_options or {}).get("gossip"):
        Gossip.compatible_transports = {*Gossip.compatible_transports, Transport.driver_type}


@cache
def _install_in_worker() -> None:
    from celery.worker.consumer import Mingle  # noqa: PLC0415 - only workers need these.

    from raftq.contrib.kombu import tasks  # noqa: PLC0415

    tasks.install()
    Mingle.sync = _unless_disk_is_full(Mingle.sync)
    Mingle.compatible_transports = {*Mingle.compatible_transports, Transport.driver_type}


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


def _announce_cold_shutdowns(controller: Any, shutdown: worker.Shutdown) -> None:
    """Set the exit code as soon as the soft shutdown is over.

    Celery's signal handler first cancels the tasks and publishes their states. In an outage that
    would have no grace period, and its error would end the handler and leave the worker running.
    """
    wait = controller.wait_for_soft_shutdown

    def wait_and_announce() -> None:
        wait()
        controller.state.should_terminate = 1
        shutdown.begin()

    controller.wait_for_soft_shutdown = wait_and_announce
