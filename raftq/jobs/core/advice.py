"""Builds the `raftq queue` commands that give an existing queue the options that an application wants.

They appear in the warnings of a starting worker and in the pre-deploy check (`--check`).
"""

from collections.abc import Iterator, Mapping
from typing import Any

from raftq import QueueSummary
from raftq.base.queue_options import OPTIONS
from raftq.base.text.parsing import OPTIONS_NEEDING_UNIT
from raftq.base.text.shell_commands import queue_command
from raftq.errors import InvalidArgument


def how_to_change(queue: QueueSummary, wanted: Mapping[str, Any]) -> str:
    """Return advice with commands for the options that can change, and the names of those that cannot.

    `wanted` is a result of `read_queue_options`.
    """
    changes = possible_changes(queue, wanted)
    sentences = []
    if changes:
        commands = (f"`{command}`" for command in _commands(queue, changes))
        where = " on each of its clusters" if hasattr(queue, "clusters") else ""
        sentences.append(f"Run {' and then '.join(commands)}{where}")
    if fixed := [name for name in wanted if name not in changes]:
        sentences.append(f"Only a new queue can have the wanted {', '.join(fixed)}")
    return ". ".join(sentences)


def possible_changes(queue: QueueSummary, wanted: Mapping[str, Any]) -> dict[str, Any]:
    """Return the changes that a node would accept. One refused option would fail the whole command."""
    unfixed = {
        name: value
        for name, value in wanted.items()
        if name == "labels" or (name in OPTIONS and not OPTIONS[name].fixed)
    }
    if _would_accept(queue, unfixed):
        return unfixed
    changes: dict[str, Any] = {}
    for name in [*unfixed, *unfixed]:  # An option may need a later one, as a burst needs its rate.
        if _would_accept(queue, changes | {name: unfixed[name]}):
            changes[name] = unfixed[name]
    return changes


def _would_accept(queue: QueueSummary, changes: Mapping[str, Any]) -> bool:
    # This import loads the whole state machine, which an application rarely needs.
    from raftq.broker.queue.config import QueueConfig  # noqa: PLC0415

    try:
        present = QueueConfig.from_map(queue.config)
    except InvalidArgument:  # It has an option of a newer release, whose nodes must decide.
        return True
    try:
        present.updated(changes)
    except InvalidArgument:
        return False
    return True


def _commands(queue: QueueSummary, changes: Mapping[str, Any]) -> Iterator[str]:
    if target := changes.get("dead_letter_queue"):
        options = {**queue.options, **changes}
        inherited: dict[str, Any] = {
            name: options[name] for name in ("max_message_bytes", "encrypted") if name in options
        }
        yield queue_command("create", target, "--exist-ok", *_flags(inherited))
    yield queue_command("update", queue.name, *_flags(changes))


def _flags(options: Mapping[str, Any]) -> Iterator[str]:
    for name, value in options.items():
        word = name.replace("_", "-")
        if name == "labels":
            for label, text in value.items():
                yield from ("--label", f"{label}={text}")
        elif OPTIONS[name].values.kind != "flag":
            yield from (f"--{word}", _flag_value(name, value))
        elif value:
            yield f"--{word}"
        else:
            yield "--unprotected" if name == "protected" else f"--no-{word}"


def _flag_value(name: str, value: Any) -> str:
    allowed = OPTIONS[name].values
    if value is None:
        return allowed.default if allowed.kind in {"choice", "queue"} else "0"
    if allowed.kind == "duration":
        unit = "s" if name in OPTIONS_NEEDING_UNIT else ""
        return f"{value:.6f}".rstrip("0").removesuffix(".") + unit
    return str(value)
