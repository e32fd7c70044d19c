"""Translates an enum member in a task's argument or result from the sender's version of the enum to ours.

Members are matched by name, so a job that waits through a deploy keeps its meaning if the values have changed.
A `ShapeNode` describes one version of the enum; `translating.py` is the caller.
"""

from typing import Any

from raftq.jobs.values.refusals import Misfit
from raftq.jobs.values.shapes import ShapeNode


def translate_member(data: Any, sent: ShapeNode, own: ShapeNode) -> Any:
    """Return our JSON for the member that the sender has written as `data`. Raises: Misfit."""
    if sent.kind == own.kind == "flag" and isinstance(data, int):
        return _flags(data, sent, own)
    if _names(data, sent):
        return _by_name(data, sent, own)
    # A serializer has written it, or `_missing_` has made it up.
    if isinstance(data, str) and data in sent.members:
        if data not in own.members:
            raise Misfit(f"{own.name} has no member {data}")
    elif not keeps_members(sent, own) or (_names(data, own) and not isinstance(data, str)):
        raise Misfit(f"the members of {own.name} have changed, and the value names none of them")
    return data


def has_namesake(data: Any, sent: ShapeNode, own: ShapeNode) -> bool:
    """Whether we have a member with the name of the one that the sender has written as `data`."""
    return any(name in own.members for name in _names(data, sent))


def keeps_members(sent: ShapeNode, own: ShapeNode) -> bool:
    """Whether each of the sender's members has the same value here."""
    return all(member in own.members.items() for member in sent.members.items())


def _names(data: Any, enum: ShapeNode) -> list[str]:
    return [name for name, value in enum.members.items() if value == data]


def _by_name(data: Any, sent: ShapeNode, own: ShapeNode) -> Any:
    name, *aliases = _names(data, sent)
    if name in own.members:
        return own.members[name]
    if isinstance(data, str) and _names(data, own):
        return data
    for alias in aliases:
        # One that is an alias here too, such as DEFAULT, may have moved to another member.
        if alias in own.members and _names(own.members[alias], own)[0] == alias:
            return own.members[alias]
    if own.allows_extra and not _names(data, own):
        return data  # The enum's `_missing_` says what has become of the member.
    raise Misfit(f"{own.name} has no member {name}")


def _flags(bits: int, sent: ShapeNode, own: ShapeNode) -> int:
    """Translate a `Flag` value. Single flags go first, so that ALL gains no flag that the sender did not know."""
    translated = 0
    unnamed = bits
    for flag in sorted(sent.members.values(), key=int.bit_count):
        if flag & unnamed and flag & bits == flag and flag > 0:
            translated |= _by_name(flag, sent, own)
            unnamed &= ~flag
    for name, flag in own.members.items():
        if flag & unnamed and sent.members.get(name) != flag:
            raise Misfit(f"a bit that had no name is now {own.name}.{name}")
    return translated | unnamed
