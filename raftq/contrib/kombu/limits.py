"""Translates the queue arguments for fairness and delivery limits, such as `x-delivery-rate`.

A label records each argument as it was last declared. Only a declaration that differs from it
changes the option, so restarting a worker does not undo what an operator has set or paused.
"""

from collections.abc import Mapping
from typing import Any, Final, cast

from amqp.exceptions import PreconditionFailed

from raftq.client.options import QueueOptions

_BY_KEY: Final = ("fair", "max_in_flight_per_key", "delivery_rate_per_key")
_OPTIONS: Final = (
    *_BY_KEY,
    *("paused", "max_in_flight", "delivery_rate", "delivery_burst", "delivery_burst_per_key"),
)


def _argument(option: str) -> str:
    return "x-" + option.replace("_", "-")


def changes(
    arguments: Mapping[str, Any], labels: Mapping[str, str]
) -> tuple[QueueOptions, dict[str, str]]:
    """The options that differ from the declaration that `labels` record, and their new labels."""
    options, changed = {}, {}
    for option in _OPTIONS:
        argument = _argument(option)
        for name in (option, argument):
            if name in arguments and labels.get(argument) != str(arguments[name]):
                options[option], changed[argument] = arguments[name], str(arguments[name])
    return cast("QueueOptions", options), changed


def needs_keys(options: Mapping[str, Any]) -> bool:
    return any(options.get(option) for option in _BY_KEY)


def refuse_with_priorities(options: Mapping[str, Any], remedy: str) -> None:
    """Raises: PreconditionFailed if an option cannot be combined with priorities."""
    for option in _BY_KEY:
        if options.get(option):
            raise PreconditionFailed(
                f"{_argument(option)} cannot be combined with priorities: {remedy}"
            )
