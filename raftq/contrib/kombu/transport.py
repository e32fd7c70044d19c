"""The kombu `Transport` for raftq, which Celery loads for a `raftq://` broker URL.

It turns kombu's settings into a connection (`Broker`), creates channels, and plugs into kombu's event loop.
"""

import ssl
from collections.abc import Mapping
from typing import Any, Final, Self
from urllib.parse import quote

from amqp.exceptions import ChannelError, RecoverableConnectionError
from kombu.transport import base

from raftq.base.addresses import DEFAULT_PORT, Address
from raftq.base.env.clock import monotonic_seconds
from raftq.base.redaction import redact
from raftq.client.internal.setting_checks import parse_url
from raftq.contrib.kombu import declarations
from raftq.contrib.kombu.broker import Broker, Unavailable
from raftq.contrib.kombu.channel import Channel
from raftq.errors import InvalidArgument
from raftq.version import VERSION

_DISPATCH_SECONDS: Final = 0.01
"""How long messages are dispatched before a worker's event loop does its other work."""


class Transport(base.Transport):
    """The kombu transport for `raftq://` and `raftqs://` URLs.

    Transport options:
        queue_name_prefix: Prepended to every queue name, to separate applications in a cluster.
        queue_options: Options of `create_queue` for new permanent queues.
        visibility_timeout: Seconds until the messages of an unreachable worker are redelivered
            (30). It does not limit how long a task may run.
        gossip: Whether Celery's workers receive each other's events (False).
        timeout, tls_ca, ssl_context, token, token_file, credentials: As for `raftq.Client`.

    Connecting raises `InvalidArgument` for an option that is not supported.
    """

    can_parse_url = True
    default_port = DEFAULT_PORT
    driver_type = driver_name = "raftq"
    connection_errors = (RecoverableConnectionError, Unavailable)
    recoverable_connection_errors = (RecoverableConnectionError,)
    channel_errors = (ChannelError,)
    recoverable_channel_errors = ()
    implements = base.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset(declarations.EXCHANGE_TYPES), heartbeats=False
    )

    def __init__(self, client: Any, **options: Any) -> None:
        super().__init__(client, **options)
        self._broker: Broker | None = None
        self._channels: set[Channel] = set()
        self._hub: Any = None

    def driver_version(self) -> str:
        return VERSION

    def _url(self) -> str:
        """All of kombu's failover URLs as one: the client picks a node by itself."""
        client = self.client
        given = ",".join(client.alt) or client.hostname or "localhost"
        if "://" in given:
            return given
        scheme = "raftqs" if client.ssl or client.transport_cls == "raftqs" else "raftq"
        return f"{scheme}://{Address(given, client.port or DEFAULT_PORT)}"

    @property
    def cluster(self) -> str:
        """The URL without a login."""
        return parse_url(self._url()).public_url

    def as_uri(self, uri: str, include_password: bool = False, mask: str = "**") -> str:  # noqa: ARG002
        if include_password:
            return self._url()
        servers = parse_url(self._url())
        # A user without a password may be a token, or a misplaced password.
        user = redact(servers.user) if servers.user and servers.secret else ""
        login = f"{quote(user, safe='*')}:{mask}@" if user else f"{mask}@"
        login = "" if servers.user is None else login
        return servers.public_url.replace("://", f"://{login}")

    def _connect(self) -> Broker:
        client, url = self.client, self._url()
        servers = parse_url(url)
        options = dict(client.transport_options)
        _check_settings(client)
        if client.ssl and not servers.tls:
            raise InvalidArgument("broker_use_ssl is set, so the URL must begin with raftqs://")
        if isinstance(client.ssl, ssl.SSLContext):
            options.setdefault("ssl_context", client.ssl)
        elif isinstance(client.ssl, Mapping):
            options.setdefault("tls_ca", client.ssl.get("ca_certs"))
        if client.userid and not servers.user:
            options.update(user=client.userid, password=client.password)
        return Broker(url, options, client.connect_timeout, client.declared_entities.clear)

    def establish_connection(self) -> Self:
        self.close_connection(self)
        self._broker = self._connect()
        return self

    def _current(self) -> Broker:
        """The broker of this process: a forked child, or a call after a timeout, connects again."""
        if self._broker is None:
            raise RecoverableConnectionError("the connection is closed")
        if not self._broker.is_open:
            self._forget_parent()
            self._broker.close()
            self._broker = self._connect()
        return self._broker

    def is_disk_full(self) -> bool:
        broker = self._current()
        return broker.run(broker.queues.topology.is_disk_full())

    def _forget_parent(self) -> None:
        self._hub = None
        for channel in self._channels:
            channel.forget_deliveries()

    def verify_connection(self, _connection: object) -> bool:
        return self._broker is not None

    def close_connection(self, connection: object) -> None:
        if (broker := self._broker) is None:
            return
        if not broker.is_open:
            self._forget_parent()
        try:
            self.unregister_from_event_loop(connection, self._hub)
            for channel in list(self._channels):
                channel.close()
        finally:
            self._broker = None
            broker.close()

    _collect = close_connection

    def create_channel(self, connection: object) -> Any:
        channel = Channel(connection, self._current, self._channels.discard)
        self._channels.add(channel)
        return channel

    def close_channel(self, channel: Any) -> None:
        channel.close()

    def drain_events(self, _connection: object, timeout: float | None = None, **_: Any) -> None:
        if not self._current().deliver_one(timeout):
            raise TimeoutError

    def register_with_event_loop(self, connection: object, loop: Any) -> None:
        broker = self._current()
        broker.is_in_event_loop, self._hub = True, loop
        loop.add_reader(broker.inbox.fileno(), self.on_readable, connection, loop)

    def unregister_from_event_loop(self, _connection: object, loop: Any) -> None:
        self._hub = None
        if loop and self._broker and self._broker.inbox.fileno() in loop.readers:
            loop.remove(self._broker.inbox.fileno())

    def on_readable(self, _connection: object, _loop: object) -> None:
        deadline = monotonic_seconds() + _DISPATCH_SECONDS
        while self._current().deliver_one(0) and monotonic_seconds() < deadline:
            pass


def _check_settings(connection: Any) -> None:
    """Refuse the settings of a `kombu.Connection` that are not supported. Raises: InvalidArgument."""
    options = connection.transport_options
    declarations.check_supported("transport option", options, declarations.TRANSPORT_OPTIONS, InvalidArgument)
    for_queues = options.get("queue_options") or {}
    declarations.refuse_unsupported(
        "setting",
        InvalidArgument,
        encrypted=for_queues.get("encrypted"),
        expires_after=for_queues.get("expires_after"),
        virtual_host=connection.virtual_host != "/",
        login_method=connection.login_method not in (None, "PLAIN", "AMQPLAIN"),
        credential_provider=getattr(connection, "credential_provider", None),
    )
    if isinstance(tls := connection.ssl, Mapping):
        declarations.check_supported("TLS option", tls, declarations.SSL_OPTIONS, InvalidArgument)
        if tls.get("cert_reqs", ssl.CERT_REQUIRED) != ssl.CERT_REQUIRED:
            raise InvalidArgument("raftq always verifies the certificate; set cert_reqs to ssl.CERT_REQUIRED")
