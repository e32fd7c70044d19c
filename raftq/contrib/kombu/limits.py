"""Translates kombu's queue arguments for fairness and for rate and concurrency limits, such as `x-delivery-rate`.

A label records each argument as it was last declared. Only a declaration that differs from it
changes the option, so restarting a worker does not undo what an operator has set or paused.
"""

from collections.abc import Mapping
from typing import Any, cast

from amqp.exceptions import PreconditionFailed

from raftq.base.queue_options import DELIVERY_OPTIONS, KEY_OPTIONS
from raftq.client.options import QueueOptions


def _argument(option: str) -> str:
    return "x-" + option.replace("_", "-")


def changes(arguments: Mapping[str, Any], labels: Mapping[str, str]) -> tuple[QueueOptions, dict[str, str]]:
    """The options that differ from the declaration that `labels` record, and their new labels."""
    options, changed = {}, {}
    for option in DELIVERY_OPTIONS:
        argument = _argument(option)
        for name in (option, argument):
            if name in arguments and labels.get(argument) != str(arguments[name]):
                options[option], changed[argument] = arguments[name], str(arguments[name])
    return cast("QueueOptions", options), changed


def needs_keys(options: Mapping[str, Any]) -> bool:
    return any(options.get(option) for option in KEY_OPTIONS)


def refuse_with_priorities(options: Mapping[str, Any], remedy: str) -> None:
    """Refuse an option that cannot be combined with priorities. Raises: PreconditionFailed."""
    for option in KEY_OPTIONS:
        if options.get(option):
            raise PreconditionFailed(f"{_argument(option)} cannot be combined with priorities: {remedy}")
