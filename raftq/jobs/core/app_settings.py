"""The validated settings of a task application: its connection, and the names and options of its queues.

`Jobs` builds them from its arguments. The Django backend extends the class, and reads its `OPTIONS`.
"""

import os
from collections.abc import Mapping
from dataclasses import dataclass, field, fields, replace
from typing import Any, Final, Self

import msgspec

from raftq.base.connection_variables import KEYS_VARIABLE, read_keys
from raftq.base.limits import SECOND
from raftq.base.text.parsing import duration_us
from raftq.base.text.shell_commands import raftq_command
from raftq.base.wire.names import check_queue_name
from raftq.client.internal.setting_checks import ClientOptions, read_queue_options
from raftq.errors import InvalidArgument
from raftq.jobs.calls.flows.flow_plan import PLAN_BYTES_MAX
from raftq.jobs.calls.job_logs import ApplicationInfo

RESULTS_LOG: Final = "raftq-results"
FEDERATED_QUEUE_OPTIONS: Final = ("clusters", "prefer")

DEDUP_SECONDS_MIN: Final = 86_400
"""Every queue gets a dedup window, for the schedules that are added after it has been created."""

_CLIENT_OPTIONS: Final = tuple(
    name for name in ClientOptions.__annotations__ if name not in {"outside", "dead_letter_queue"}
)
"""A client's `dead_letter_queue` would take the calls of a queue that has yet to be created."""


@dataclass(frozen=True, kw_only=True, repr=False)
class Settings:
    """An application's settings, as `Jobs` documents them. A `queue_name` is without the prefix."""

    url: str | None = None
    queue_prefix: str = ""
    queue_options: dict[str, Any] = field(default_factory=dict)
    queues: dict[str, dict[str, Any]] = field(default_factory=dict)
    unknown_task_timeout: float = 3_600.0
    results_ttl: float = 86_400.0
    results_options: dict[str, Any] = field(default_factory=dict)
    """They include a `results_ttl` that was given, as `retain_seconds`."""
    client: dict[str, Any] = field(default_factory=dict)
    """The options of the client, as they were given."""

    @classmethod
    def read(cls, given: Mapping[str, Any]) -> Self:
        """Validate the options that a user has given, and return them as settings. Raises: InvalidArgument."""
        own = [each.name for each in fields(cls) if each.name != "client"]
        known = (*own, *_CLIENT_OPTIONS)
        for name in given:
            if name not in known:
                raise InvalidArgument(f"there is no option {name!r}; choose from {', '.join(known)}")
        values = {name: given[name] for name in own if name in given}
        values["client"] = {name: given[name] for name in _CLIENT_OPTIONS if name in given}
        for name in values.keys() & {"unknown_task_timeout", "results_ttl"}:
            values[name] = duration_us(values[name], name) / SECOND
        try:
            settings = msgspec.convert(values, cls)
        except msgspec.ValidationError as error:
            raise InvalidArgument(str(error)) from None
        settings.check()
        if "results_ttl" in given:
            return replace(
                settings, results_options={"retain_seconds": settings.results_ttl, **settings.results_options}
            )
        return settings

    @property
    def is_federated(self) -> bool:
        return False

    def check(self) -> None:
        """Validate the options of the queues and of the result log. Raises: InvalidArgument."""
        ignored = FEDERATED_QUEUE_OPTIONS if self.is_federated else ()
        for given in (self.queue_options, *self.queues.values()):
            read_queue_options({name: given[name] for name in given if name not in ignored})
        if read_queue_options(self.results_options).get("keep_last"):
            raise InvalidArgument("results_options cannot have keep_last, which would remove results")
        if not self.results_ttl:
            raise InvalidArgument("results_ttl is above 0 seconds")

    def queue(self, queue_name: str) -> str:
        """The cluster's name for one of the application's queues. Raises: InvalidQueueName."""
        if not isinstance(queue_name, str) or not queue_name:
            check_queue_name(queue_name)  # It raises, which it might not with the prefix.
        return check_queue_name(self.queue_prefix + queue_name)

    def queue_name(self, queue: str) -> str:
        """The application's name for one of its queues in the cluster."""
        return queue.removeprefix(self.queue_prefix)

    def check_key_name(self, queue_name: str) -> None:
        """Refuse an encryption key whose name lacks the prefix, so that no job is stored as plaintext.

        Raises: InvalidArgument.
        """
        queue = self.queue(queue_name)
        if queue_name in self._keys and queue not in self._keys:
            raise InvalidArgument(f"encryption_keys takes the names in the cluster; write {queue!r} for {queue_name!r}")

    def given_for(self, queue_name: str) -> dict[str, Any]:
        """The options that the settings give a queue."""
        return self.queue_options | self.queues.get(queue_name, {})

    def has_key_for(self, queue_name: str) -> bool:
        """Whether a key fits the queue: one under its name, or that for "*"."""
        keys = self._keys
        return "*" in keys or self.queue_prefix + queue_name in keys

    def wants_encryption(self, queue_name: str) -> bool:
        """Whether the queue must be encrypted to get new calls: if its options say so, or else if a key fits it."""
        for options in self.queues.get(queue_name, {}), self.queue_options:
            if "encrypted" in options:
                return bool(options["encrypted"])
        return self.has_key_for(queue_name)

    def migration(self, queue_name: str) -> str:
        """Say how to get from a plain queue to an encrypted one."""
        return (
            "To encrypt, give its tasks a new queue, and keep this one in the workers' queues until it is empty; "
            f"`{raftq_command('worker', options=['--check'])}` names the logs to replace. "
            f'To keep it plain, give it the option "encrypted": False, as in queues={{"{queue_name}": '
            '{"encrypted": False}}'
        )

    @property
    def encrypts_logs(self) -> bool:
        """Whether these settings ask for encrypted logs. An encrypted sibling in the cluster does too."""
        all_options = self.queue_options, *self.queues.values()
        has_encrypted_queue = any(given.get("encrypted") for given in all_options)
        has_key_for_all = "*" in self._keys and self.queue_options.get("encrypted", True)
        has_own_key = any(self.wants_encryption(self.queue_name(queue)) for queue in self.queues_with_keys)
        is_implied = has_encrypted_queue or has_key_for_all or has_own_key
        return bool(self.results_options.get("encrypted", is_implied))

    def new_results_log(self, *, has_encrypted_sibling: bool) -> dict[str, Any]:
        """The options to create the log of results with."""
        return {
            "index_keys": True,
            "forget_keys": True,
            "retain_seconds": self.results_ttl,
            "encrypted": has_encrypted_sibling or self.encrypts_logs,
            **self.results_options,
        }

    def new_flows_queue(self, *, has_encrypted_sibling: bool) -> dict[str, Any]:
        """Return the options to create the queue of flows with."""
        return {
            "delivery_limit": None,
            "priorities": 1,
            "dedup_window": DEDUP_SECONDS_MIN,
            "max_message_bytes": PLAN_BYTES_MAX,
            "encrypted": has_encrypted_sibling or self.encrypts_logs,
        }

    def key_names(self) -> frozenset[str]:
        """Return the names that have keys, in `encryption_keys` or else in the variable. Raises: InvalidArgument."""
        if self.client.get("encryption_keys") is None:
            return frozenset(read_keys(os.environ.get(KEYS_VARIABLE, "")))
        return frozenset(self._keys)

    def may_be_encrypted(self, queue_name: str) -> bool:
        """Guess without a request whether a queue is encrypted. A sender to one that is must have its key."""
        has_key = not self.key_names().isdisjoint({self.queue_prefix + queue_name, "*"})
        return has_key or bool(self.given_for(queue_name).get("encrypted"))

    @property
    def _keys(self) -> Mapping[str, Any]:
        """The encryption keys by queue. Keys of the wrong type count as none, because the client refuses them."""
        keys = self.client.get("encryption_keys")
        return keys if isinstance(keys, Mapping) else {}

    @property
    def queues_with_keys(self) -> list[str]:
        """The names in `encryption_keys` that have the application's prefix."""
        names = (name for name in self._keys if isinstance(name, str) and name != "*")
        return sorted(name for name in names if name.startswith(self.queue_prefix))


def application_with(settings: Settings) -> ApplicationInfo:
    return ApplicationInfo(settings.queue_prefix, settings.encrypts_logs, settings.queues_with_keys)


def with_keys(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return a user's options, with the keys from the environment if they have none. Raises: InvalidArgument.

    Senders read the same keys as workers. Otherwise a sender could create a plain queue.
    """
    if given.get("encryption_keys") is None:
        return {**given, "encryption_keys": read_keys(os.environ.get(KEYS_VARIABLE, ""))}
    return dict(given)
