"""The `eventsourcing` library's infrastructure factory for raftq: connects, creates queues and makes recorders.

A setting comes from the application's `env`, with or without the application's name as a prefix, or else
from the process's environment.
"""

import os
from contextlib import suppress
from typing import TypeVar

from eventsourcing.persistence import InfrastructureFactory, InfrastructureFactoryError
from eventsourcing.utils import Environment, EnvType, resolve_topic, strtobool

from raftq import Client, QueueSummary
from raftq.base.connection_variables import CA_VARIABLE, KEYS_VARIABLE, TOKEN_FILE_VARIABLE, read_keys
from raftq.client.internal.setting_checks import ClientOptions, parse_url
from raftq.contrib.eventsourcing.recorders import (
    ALLOW_GAPS,
    RaftqAggregateRecorder,
    RaftqApplicationRecorder,
    RaftqProcessRecorder,
    RaftqTrackingRecorder,
    library_errors,
)
from raftq.errors import InvalidArgument, QueueExists

Recorder = TypeVar("Recorder")
Notifying = TypeVar("Notifying", bound=RaftqApplicationRecorder)

_REQUIRED = {
    "partitions": 1,
    "index_keys": True,
    "retain": "log",
    "retain_seconds": None,
    "retain_bytes": None,
    "keep_last": None,  # The check for a repeated version needs an aggregate's whole history.
}


def encryption_keys(env: Environment, prefix: str) -> dict[str, list[bytes]]:
    """Return the keys for the queues whose names begin with `prefix`. Raises: InvalidArgument.

    Any key makes a client need the package cryptography, so the keys of other queues are left out.
    """
    keys = read_keys(_setting(env, KEYS_VARIABLE))
    return {name: keys[name] for name in keys if name == "*" or name.startswith(prefix)}


def client_options(env: Environment, url: str) -> ClientOptions:
    """Return all arguments but the URL and the keys. Raises: InvalidArgument."""
    servers = parse_url(url)
    options = ClientOptions()
    if servers.tls and (ca := _setting(env, CA_VARIABLE)):
        options["tls_ca"] = ca
    if servers.secret is not None:
        return options
    user = _own_setting(env, "RAFTQ_USER")
    if servers.user is None and user is not None:
        options["user"] = user
    token_file = _own_setting(env, TOKEN_FILE_VARIABLE)
    token = _own_setting(env, "RAFTQ_TOKEN")
    password = _own_setting(env, "RAFTQ_PASSWORD")
    # The order is that of the client's own variables, where a user in the URL rules out tokens.
    if token_file and servers.user is None:
        options["token_file"] = token_file
    elif token and servers.user is None:
        options["token"] = token
    elif password is not None:
        options["password"] = password
    return options


def _setting(env: Environment, name: str) -> str:
    return env.get(name, os.environ.get(name, ""))


def _own_setting(env: Environment, name: str) -> str | None:
    """Return the setting unless it is the process's.

    The library copies the process's variables into `env`. The client reads those of a login itself, and
    as arguments they would override the application's own login.
    """
    value = env.get(name)
    return None if value == os.environ.get(name) else value


class Factory(InfrastructureFactory[RaftqTrackingRecorder]):
    """Keeps an application in the log queues NAME.events, NAME.snapshots and NAME.tracking, in one Raft group."""

    RAFTQ_URL = "RAFTQ_URL"
    CREATE_TABLE = "CREATE_TABLE"

    def __init__(self, env: Environment | EnvType | None) -> None:
        super().__init__(env)
        if not (url := self.env.get(self.RAFTQ_URL)):
            names = " or ".join(self.env.create_keys(self.RAFTQ_URL))
            raise InfrastructureFactoryError(f"set {names} to the URL of a raftq cluster")
        keys = encryption_keys(self.env, prefix=self._name(""))
        # Snapshots hold what the events do, so a key for the events must not leave them in plain text.
        if events_keys := keys.get(self._name("events")):
            keys.setdefault("*", events_keys)
        self._names_with_keys = frozenset(keys)
        options = client_options(self.env, url)
        options["encryption_keys"] = keys
        self.client = Client(url, **options)

    def aggregate_recorder(self, purpose: str = "events") -> RaftqAggregateRecorder:
        return RaftqAggregateRecorder(self.client, self._log(purpose))

    def application_recorder(self) -> RaftqApplicationRecorder:
        kind = self._class(self.APPLICATION_RECORDER_TOPIC, RaftqApplicationRecorder)
        return self._configured(kind(self.client, self._log("events")))

    def tracking_recorder(
        self, tracking_recorder_class: type[RaftqTrackingRecorder] | None = None
    ) -> RaftqTrackingRecorder:
        setting = self.TRACKING_RECORDER_TOPIC
        kind = self._class(setting, RaftqTrackingRecorder, tracking_recorder_class)
        return kind(self.client, self._log("tracking"))

    def process_recorder(self) -> RaftqProcessRecorder:
        kind = self._class(self.PROCESS_RECORDER_TOPIC, RaftqProcessRecorder)
        return self._configured(kind(self.client, self._log("events"), self._log("tracking")))

    def close(self) -> None:
        # An application's finalizer calls this on any thread, so it must not wait for a node. On
        # the client's own thread it is refused, and the client closes when it is collected.
        with suppress(InvalidArgument):
            self.client.close(flush=False, goodbye=False)

    def _configured(self, recorder: Notifying) -> Notifying:
        recorder.allow_gaps = strtobool(self.env.get(ALLOW_GAPS) or "no")
        return recorder

    def _class(self, setting: str, base: type[Recorder], given: type[Recorder] | None = None) -> type[Recorder]:
        topic = self.env.get(setting)
        kind = given or (resolve_topic(topic) if topic else base)
        if not issubclass(kind, base):
            raise InfrastructureFactoryError(f"{kind} is not a subclass of {base.__name__}")
        return kind

    def _name(self, purpose: str) -> str:
        return f"{self.env.name.lower() or 'stored'}.{purpose}"

    def _log(self, purpose: str) -> str:
        return self._checked_log(purpose).name

    def _checked_log(self, purpose: str) -> QueueSummary:
        name = self._name(purpose)
        with library_errors():
            queue = self._provide(purpose)
        options = {**queue.options, "partitions": queue.partitions}
        if wrong := [f"{k}={v!r}" for k, v in _REQUIRED.items() if options.get(k) != v]:
            raise InfrastructureFactoryError(f"the queue {name!r} needs {', '.join(wrong)}")
        if options.get("encrypted") and not self._has_key(name):
            raise InfrastructureFactoryError(f"the queue {name!r} is encrypted: set {KEYS_VARIABLE} to {name}=KEY")
        if self._has_key(name) and not options.get("encrypted"):
            own_variable = self.env.create_keys(KEYS_VARIABLE)[0]
            raise InfrastructureFactoryError(
                f"{KEYS_VARIABLE} has a key for {name!r}, which was created without encryption. To encrypt, copy "
                f"the events to an application with a new name. To keep it plain, set {own_variable} to an empty text"
            )
        return queue

    def _has_key(self, name: str) -> bool:
        return not self._names_with_keys.isdisjoint((name, "*"))

    def _provide(self, purpose: str) -> QueueSummary:
        name = self._name(purpose)
        if not strtobool(self.env.get(self.CREATE_TABLE, "yes")):
            return self.client.get_queue(name)
        colocate_with = None if purpose == "events" else self._log("events")
        is_encrypted = self._has_key(name)
        try:
            return self.client.create_queue(
                name, retain="log", index_keys=True, encrypted=is_encrypted, colocate_with=colocate_with, exist_ok=True
            )
        except QueueExists:
            # It is of another kind. The caller says what the library needs of it.
            return self.client.get_queue(name)
