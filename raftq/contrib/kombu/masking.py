"""Keeps raftq's secrets out of `celery inspect stats`, `inspect conf` and `report`.

Celery sends `Connection.info()` and its settings to whoever asks. It masks the passwords that it
can find, but kombu keeps a raftq URL whole, and neither offers a transport a hook. Their
functions are therefore wrapped; their results for other brokers stay the same.
"""

import sys
from collections.abc import Mapping
from contextlib import suppress
from functools import cache, wraps
from typing import Any, Final

from kombu import Connection

from raftq.base.redaction import MASK, redact_all
from raftq.contrib.kombu.transport import Transport
from raftq.errors import InvalidArgument

_SECRET_KEYS: Final = ("password", "token", "credentials")


class _MaskedInfo(dict[str, Any]):
    """The result of `Connection.info()`. Programs connect with its values, so only its text is masked."""

    def __init__(self, connection: Any, values: dict[str, Any]) -> None:
        super().__init__(values)
        self._shown = _masked_info(connection, values)

    def __repr__(self) -> str:
        return repr({name: self._shown.get(name, value) for name, value in self.items()})


def install() -> None:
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
