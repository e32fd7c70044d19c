"""Recognizes a call that is a duplicate only because a deploy has renumbered an enum.

An `IntEnum` is its number in a dedup id, and released senders must make the same ids. So a new member
can get the id of another member's job. The stored call shows that, because it has the members' names.
"""

import hashlib
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from raftq.calls.format import Call, encode
from raftq.errors import InvalidArgument, InvalidCall
from raftq.jobs.core.queues import Outgoing
from raftq.jobs.definitions import Registry
from raftq.jobs.values.shapes import Shape


def numbered_members(call: Call) -> dict[tuple[str, int], str]:
    """Return the names of the members in the call's types, by their enum and their number."""
    names: dict[tuple[str, int], str] = {}
    for shape in msgspec.convert(call.shapes or [], list[Shape]):
        for node in shape.nodes:
            for name, value in node.members.items():
                if isinstance(value, int):
                    names.setdefault((node.name, value), name)
    return names


def is_false_duplicate(call: Call, original: Call, tasks: Registry) -> bool:
    """Whether the original may get another id from the code that has made the call."""
    old_names = numbered_members(original)
    if all(old_names.get(number, name) == name for number, name in numbered_members(call).items()):
        return False
    task = tasks.get(original.task)
    if task is not None:
        with suppress(InvalidArgument, InvalidCall):
            meant = tasks.read(original)
            return task.dedup_id(meant.args, meant.kwargs) != call.dedup_id
    return True


def with_named_id(outgoing: Outgoing) -> Outgoing:
    """Return the call with an id that only its repeats under the same numbering share."""
    text = ascii((outgoing.dedup_id, sorted(numbered_members(outgoing.call).items())))
    call = replace(outgoing.call, dedup_id=hashlib.sha256(text.encode()).hexdigest()[:32])
    return outgoing._replace(call=call, body=encode(call), dedup_id=call.dedup_id)
