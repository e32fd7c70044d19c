"""The flags that set the options of a queue or a subscription, generated from the table of queue options.

Rule: a command passes on only the flags that were given. The cluster applies the defaults.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final

from raftq.base.queue_options import BY_GROUP, OPTIONS, Option
from raftq.base.subscription_policy import POLICY_OPTIONS
from raftq.base.text.parsing import OPTIONS_NEEDING_UNIT, exact_duration
from raftq.base.text.rates import exact_rate, parse_rate
from raftq.cli.framework.declaration import optional
from raftq.cli.framework.shared_options import DURATION, DURATION_WITH_UNIT, SIZE
from raftq.errors import InvalidArgument

_TYPES: Final = {"duration": float, "size": int, "count": int}
_SETTINGS: Final[dict[str, dict[str, Any]]] = {"duration": DURATION, "size": SIZE, "rate": {"metavar": "RATE"}}
_OPPOSITES: Final = {"dedicated": "shared", "encrypted": "readable", "protected": "unprotected"}
_NOTES: Final = {"encrypted": "Set RAFTQ_ENCRYPTION_KEYS to NAME=KEY, with a key of 64 hex digits."}


def _flag(option: Option) -> Any:
    name, kind, text = option.name, option.values.kind, option.description
    if option.unset:
        none = "''" if kind == "queue" else "0"
        text += f" {none} means {option.unset.lower()}."
    if name in _NOTES:
        text += f" {_NOTES[name]}"
    if name == "partitions":
        return optional(int, option.group, text, "--partitions", "-p", min=1)
    word = name.replace("_", "-")
    if kind == "flag":
        return optional(bool, option.group, text, f"--{word}/--{_OPPOSITES.get(name, f'no-{word}')}")
    if name in OPTIONS_NEEDING_UNIT:
        return optional(float, option.group, text, **DURATION_WITH_UNIT)
    return optional(_TYPES.get(kind, str), option.group, text, **_SETTINGS.get(kind, {}))


_LABEL: Final = optional(list[str], "Other", "A label for your own use. Repeatable.", "--label", metavar="NAME=VALUE")
_EXIST_OK: Final = optional(
    bool, "", "Accept an existing queue of the same kind, and warn of the given options that differ.", "--exist-ok"
)
_FLAGS: Final = {each.name: _flag(each) for each in BY_GROUP} | {"label": _LABEL}
CREATE_FLAGS: Final = {"exist_ok": _EXIST_OK} | _FLAGS
UPDATE_FLAGS: Final = {name: flag for name, flag in _FLAGS.items() if name == "label" or not OPTIONS[name].fixed}
UPDATE_FLAGS["remove_label"] = optional(
    list[str], "Other", "Remove this label. Repeatable.", "--remove-label", metavar="NAME"
)

_POLICY_HELP: Final = {
    "paused": "Deliver nothing to it. A pause of the queue holds too.",
    "delivery_limit": "Failed deliveries before a message is dead-lettered, with or without a key.",
    "backoff": "The delay before the first retry. It doubles with each failure.",
    "max_in_flight": "Most messages in flight, split evenly over the partitions.",
    "delivery_rate": "Most deliveries, per second or like 600/m.",
}
POLICY_FLAGS: Final = {
    name: _flag(replace(OPTIONS[name], group="Its own options", help=_POLICY_HELP.get(name, OPTIONS[name].help)))
    for name in POLICY_OPTIONS
}


def policy_as_text(policy: Mapping[str, Any]) -> str:
    """Format a subscription's own options as users write them."""
    texts = []
    for name, value in policy.items():
        option = OPTIONS[name]
        if value is None:
            value = option.unset.lower()
        elif option.values.kind == "duration":
            value = exact_duration(value)
        elif option.values.kind == "rate":
            rate = exact_rate(parse_rate(value, name))
            value = f"{rate}/s" if isinstance(rate, int) else rate
        texts.append(name if value is True else f"{name} = {value}")
    return ", ".join(texts)


def given(options: dict[str, Any]) -> Any:
    """The flags that were given, as keyword arguments for the client.

    Raises: InvalidArgument.
    """
    chosen = {name: value for name, value in options.items() if value is not None}
    labels = dict(map(_label, chosen.pop("label", ())))
    removed = dict.fromkeys(chosen.pop("remove_label", ()))
    if both := labels.keys() & removed:
        raise InvalidArgument(f"the label {min(both)!r} is given to both --label and --remove-label")
    if labels or removed:
        chosen["labels"] = labels | removed
    return chosen


def _label(text: str) -> tuple[str, str]:
    name, equals, value = text.partition("=")
    if not equals or not name:
        raise InvalidArgument(f"--label {text!r} must be NAME=VALUE")
    return name, value
