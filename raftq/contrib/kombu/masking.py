"""Keeps raftq's secrets out of `celery inspect stats`, `inspect conf` and `report`.

Celery sends `Connection.info()` and its settings to whoever asks. It masks the passwords that it
can find, but kombu keeps a raftq URL whole, and neither offers a transport a hook. The two
functions are therefore wrapped; their results for other brokers stay the same.
"""

from collections.abc import Mapping
from contextlib import suppress
from functools import wraps
from typing import Any, Final

from kombu import Connection

from raftq.contrib.kombu.transport import Transport
from raftq.errors import InvalidArgument
from raftq.redaction import MASK, redact_all

_SECRET_KEYS: Final = ("password", "token", "credentials")


def install() -> None:
    """Wrap `kombu.Connection.info` and, if Celery is installed, its settings filter."""
    info, reduce = Connection.info, Connection.__reduce__

    @wraps(info)
    def masked_info(connection: Any) -> Any:
        values = info(connection)
        is_ours = isinstance(connection.transport, Transport)
        return _masked_info(connection, values) if is_ours else values

    @wraps(reduce)
    def reduce_unmasked(connection: Any) -> Any:
        """A connection is pickled as its `info()`."""
        if isinstance(connection.transport, Transport):
            return type(connection), tuple(info(connection).values()), None
        return reduce(connection)

    Connection.info, Connection.__reduce__ = masked_info, reduce_unmasked
    with suppress(ImportError):
        from celery.app import utils  # noqa: PLC0415 - kombu works without Celery.

        hide = utils.filter_hidden_settings
        utils.filter_hidden_settings = wraps(hide)(lambda conf: _masked_settings(hide(conf)))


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
    return {
        name: MASK if name in _SECRET_KEYS and value else redact_all(value)
        for name, value in values.items()
    }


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
