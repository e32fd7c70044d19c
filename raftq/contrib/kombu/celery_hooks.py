"""Wraps the functions of Celery and kombu for which they offer a transport no hook.

The wrappers leave applications and workers of other brokers as they are.

- Celery tells a transport neither its timeouts nor of a shutdown. Each of those wrappers prevents a hang.
- Celery sends `Connection.info()` and its settings to whoever asks, as with `celery inspect stats`, `inspect conf` and
  `report`. It masks the passwords that it can find, but kombu keeps a raftq URL whole. So those wrappers mask raftq's
  secrets.
"""

import math
import os
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import cache, wraps
from typing import Any, Final

from kombu import Connection

from raftq.base.platforms import exit_unless_posix
from raftq.base.redaction import MASK, redact_all
from raftq.base.text.parsing import parse_duration
from raftq.contrib.kombu import broker, celery_worker
from raftq.contrib.kombu.logger import log
from raftq.contrib.kombu.transport import Transport
from raftq.errors import InvalidArgument

MIN_REQUEST_SECONDS: Final = 3.0
"""A shorter timeout for replies or results must still leave time for an election."""
_CONNECT_SECONDS: Final = 4.0
_BROADCAST_TIMEOUT_AT: Final = 5
"""The position of `timeout` among the arguments of `Control.broadcast`."""

_SECRET_KEYS: Final = ("password", "token", "credentials")


def install_hooks() -> None:
    """Wrap Celery's methods that take timeouts, and connect to its signals. Raises: ImportError without Celery."""
    from celery import Celery, signals  # noqa: PLC0415 - kombu works without Celery.
    from celery.app.control import Control  # noqa: PLC0415
    from celery.app.defaults import DEFAULTS  # noqa: PLC0415
    from celery.result import AsyncResult, ResultSet  # noqa: PLC0415

    send_task, default_policy = Celery.send_task, dict(DEFAULTS["task_publish_retry_policy"])

    @wraps(send_task)
    def limited_send_task(app: Any, *arguments: Any, **options: Any) -> Any:
        seconds = publish_seconds(app.conf, options, default_policy) if _uses_raftq(app) else math.inf
        with broker.limit_wait(total=seconds):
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
        with broker.limit_wait(per_request=seconds):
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
    celery_worker.current = celery_worker.CeleryWorker(
        sender, writing.cluster if isinstance(writing, Transport) else ""
    )
    shutdown = celery_worker.shutdown = celery_worker.Shutdown(*os.pipe())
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

    from raftq.contrib.kombu import celery_acks  # noqa: PLC0415

    celery_acks.install()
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


def _announce_cold_shutdowns(controller: Any, shutdown: celery_worker.Shutdown) -> None:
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


class _MaskedInfo(dict[str, Any]):
    """The result of `Connection.info()`. Programs connect with its values, so only its text is masked."""

    def __init__(self, connection: Any, values: dict[str, Any]) -> None:
        super().__init__(values)
        self._shown = _masked_info(connection, values)

    def __repr__(self) -> str:
        return repr({name: self._shown.get(name, value) for name, value in self.items()})


def install_masking() -> None:
    """Wrap `kombu.Connection.info` and, if Celery is installed, its reports."""
    info = Connection.info

    @wraps(info)
    def printable_info(connection: Any) -> Any:
        values = info(connection)
        return _MaskedInfo(connection, values) if _is_ours(connection) else values

    Connection.info = printable_info
    with suppress(ImportError):
        from celery import signals  # noqa: PLC0415 - kombu works without Celery.
        from celery.app import utils  # noqa: PLC0415

        hide = utils.filter_hidden_settings
        utils.filter_hidden_settings = wraps(hide)(lambda conf: _masked_settings(hide(conf)))
        signals.worker_init.connect(lambda **_: _mask_worker_stats(), weak=False)
        if "celery.worker.consumer.connection" in sys.modules:
            _mask_worker_stats()


@cache
def _mask_worker_stats() -> None:
    from celery.worker.consumer import connection  # noqa: PLC0415 - only workers need it.

    info = connection.Connection.info

    @wraps(info)
    def masked_info(step: Any, consumer: Any) -> Any:
        link = consumer.connection
        if not link or not _is_ours(link):
            return info(step, consumer)
        shown = _masked_info(link, link.info())
        del shown["password"]
        return {"broker": shown}

    connection.Connection.info = masked_info


def _is_ours(connection: Any) -> bool:
    return isinstance(connection.transport, Transport)


def _masked_info(connection: Any, values: dict[str, Any]) -> dict[str, Any]:
    masked = _masked(values) | {"transport_options": _masked(values["transport_options"])}
    if any("@" in str(url) for url in (connection.hostname, *connection.alt)):
        # kombu splits a URL at every semicolon, even inside a password, so only the whole is safe.
        masked["alternates"] = []
        try:
            masked["hostname"] = connection.as_uri()
        except InvalidArgument:
            masked["hostname"] = MASK
    return masked


def _masked(values: Mapping[str, Any]) -> dict[str, Any]:
    return {name: MASK if name in _SECRET_KEYS and value else redact_all(value) for name, value in values.items()}


def _masked_settings(settings: Mapping[Any, Any]) -> dict[Any, Any]:
    """Celery overlooks broker settings with a namespace, such as Django's CELERY_BROKER_URL."""
    masked = dict(settings)
    for key, value in settings.items():
        name = str(key).lower()
        if "broker" in name and name.endswith("url") and "raftq" in str(value):
            masked[key] = redact_all(value)
        elif "broker" in name and isinstance(value, Mapping) and "credentials" in value:
            masked[key] = {**value, "credentials": MASK}
        elif "broker_user" in name:
            masked[key] = redact_all(value)
    return masked
