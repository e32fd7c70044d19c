"""Reads the `OPTIONS` of a backend in `TASKS`."""

from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from typing import Any, Final, Self

import msgspec

from raftq.client.api import ClientOptions
from raftq.client.options import read_queue_options
from raftq.errors import InvalidArgument
from raftq.wire.control import check_queue_name

_CLIENT_OPTIONS: Final = tuple(
    name for name in ClientOptions.__annotations__ if name not in {"outside", "dead_letter_queue"}
)
"""A client's `dead_letter_queue` would take the tasks of a queue that has yet to be created."""

_FEDERATED_QUEUE_OPTIONS: Final = ("clusters", "prefer")

_QUEUE_DEFAULTS: Final = {"priorities": 10, "dedup_window": 86_400.0}
"""`priorities` cannot be changed later, and a schedule that is added later needs the window."""


@dataclass(frozen=True, kw_only=True, repr=False)
class Options:
    """The options of one backend. `docs/guide/django.md` describes them."""

    url: str | None = None
    federation: bool = False
    cluster_options: dict[str, dict[str, Any]] | None = None
    queue_prefix: str = ""
    queue_options: dict[str, Any] = field(default_factory=dict)
    queues: dict[str, dict[str, Any]] = field(default_factory=dict)
    imports: list[str] = field(default_factory=list)
    client: dict[str, Any] = field(default_factory=dict)
    """The options that go to the client as they are."""

    @classmethod
    def read(cls, given: Mapping[str, Any]) -> Self:
        """Raises: InvalidArgument."""
        if not isinstance(given, Mapping):
            raise InvalidArgument(f"OPTIONS is a dict, not {type(given).__name__}")
        own = [each.name for each in fields(cls) if each.name != "client"]
        for name in given:
            if name not in (known := (*own, *_CLIENT_OPTIONS)):
                raise InvalidArgument(
                    f"there is no option {name!r}; choose from {', '.join(known)}"
                )
        values = {name: given[name] for name in own if name in given}
        values["client"] = {name: given[name] for name in _CLIENT_OPTIONS if name in given}
        try:
            options = msgspec.convert(values, cls)
        except msgspec.ValidationError as error:
            raise InvalidArgument(str(error)) from None
        if options.cluster_options and not options.federation:
            raise InvalidArgument('cluster_options needs "federation": True')
        skipped = _FEDERATED_QUEUE_OPTIONS if options.federation else ()
        for each in (options.queue_options, *options.queues.values()):
            read_queue_options({name: each[name] for name in each if name not in skipped})
        return options

    def queue(self, queue_name: str) -> str:
        """The cluster's name for one of Django's queues. Raises: InvalidQueueName."""
        is_text = isinstance(queue_name, str) and queue_name
        return check_queue_name(self.queue_prefix + queue_name if is_text else queue_name)

    def new_queue(self, queue_name: str) -> dict[str, Any]:
        """The options to create one of Django's queues with."""
        return _QUEUE_DEFAULTS | self.queue_options | self.queues.get(queue_name, {})
