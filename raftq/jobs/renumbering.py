"""Recognizes a call that was dropped as a duplicate only because a deploy has renumbered an enum.

An `IntEnum` appears as its number in a dedup id, and that cannot change: waiting jobs have such
ids. So a new member can get the id of another member's job. The stored call reveals this, because it has the
members' names. `cluster.py` then sends the call again with another id.
"""

import hashlib
import json
import re
from collections.abc import Sequence
from contextlib import suppress
from enum import Enum
from functools import lru_cache
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from raftq.client.internal.requests import BaseClient
from raftq.client.internal.stored import StoredBodies
from raftq.errors import AccessDenied, InvalidCall, RaftqError
from raftq.jobs.calls.format import Call, MalformedTask, decode, encode
from raftq.jobs.core.binding import candidate_values
from raftq.jobs.core.queues import OutgoingCall
from raftq.jobs.core.settings import Settings
from raftq.jobs.core.template_fields import arguments_in
from raftq.jobs.definitions import TaskDefinition, TaskRegistry
from raftq.jobs.unique import SentCall
from raftq.jobs.values.kinds import fields_of, is_record
from raftq.jobs.values.shapes import Shape
from raftq.worker.loading import signature_of

_HIDING_NUMBERS: Final = frozenset({"flag", "model", "RootModel"})
"""The JSON of these types may lack a member's number: flags are added up, and a model can have serializers."""


def numbered_members(call: Call) -> dict[tuple[str, int], str]:
    """Return the names of the members in the call's types, by their enum and their number."""
    return _members_in(_shapes_of(call))


def _shapes_of(call: Call) -> list[Shape]:
    return msgspec.convert(call.shapes or [], list[Shape])


def _members_in_id(call: Call, task: TaskDefinition) -> dict[tuple[str, int], str]:
    """Return those of the call's `numbered_members` that may be part of its dedup id."""
    shapes = _shapes_in_id(call, task)
    members = _members_in(shapes)
    if any(node.kind in _HIDING_NUMBERS for shape in shapes for node in shape.nodes):
        return members
    words = set(re.findall(r"-?\w+", json.dumps([call.args, call.kwargs])))
    return {(enum, number): name for (enum, number), name in members.items() if json.dumps(number) in words}


def _shapes_in_id(call: Call, task: TaskDefinition) -> list[Shape]:
    """Return the shapes of the arguments that the task's `dedup_id` names, or of all if that is unclear."""
    shapes = _shapes_of(call)
    template = task.options.dedup_id
    if callable(template):
        return shapes
    slots = [*(call.typed_arguments or ()), *(call.hinted_arguments or ())]
    by_slot = dict(zip(slots, shapes, strict=False))
    args = [by_slot.get(position) for position in range(len(call.args))]
    kwargs = {keyword: by_slot.get(keyword) for keyword in call.kwargs}
    names = arguments_in(template, "dedup_id")
    try:
        candidates = candidate_values(task.function, names, args, kwargs, takes_context=False)
    except (TypeError, ValueError):
        return shapes
    named = [value for values in candidates for value in values.values()]
    if any(isinstance(value, tuple | dict) for value in named):  # It names `*args` or `**kwargs`.
        return shapes
    return [value for value in named if isinstance(value, Shape)]


def _defaults_in_id(call: Call, task: TaskDefinition) -> set[str]:
    """Return the parameters in the task's `dedup_id` that the call leaves to a default with a numbered member."""
    try:
        defaults = _used_defaults(call, task)
        return {name for name, value in defaults.items() if _has_numbered_member(value)}
    except (TypeError, ValueError, AttributeError, RecursionError):  # A default can be any object.
        return set()


def _used_defaults(call: Call, task: TaskDefinition) -> dict[str, Any]:
    """Return the defaults other than None that may be in the call's id. Raises: TypeError, ValueError."""
    args = [None] * len(call.args)
    kwargs = dict.fromkeys(call.kwargs)
    names = _parameters_in_id(task)
    candidates = candidate_values(task.function, names, args, kwargs, takes_context=False)
    return {name: value for each in candidates for name, value in each.items() if value is not None}


@lru_cache(1024)
def _parameters_in_id(task: TaskDefinition) -> tuple[str, ...]:
    """Return the parameters whose defaults may be in the task's ids. A function may use any. Raises: ValueError."""
    if not callable(task.options.dedup_id):
        return arguments_in(task.options.dedup_id, "dedup_id")
    parameters = signature_of(task.function, follow_wrapped=True).parameters.values()
    return tuple(each.name for each in parameters if each.default is not each.empty)


def _has_numbered_member(value: Any) -> bool:
    if isinstance(value, Enum):
        return isinstance(value.value, int)
    if is_record(type(value)):
        value = fields_of(value)
    if isinstance(value, dict):
        value = list(value.items())
    is_collection = isinstance(value, list | tuple | set | frozenset)
    return is_collection and any(map(_has_numbered_member, value))


def _members_in(shapes: Sequence[Shape]) -> dict[tuple[str, int], str]:
    names: dict[tuple[str, int], str] = {}
    for shape in shapes:
        for node in shape.nodes:
            for name, value in node.members.items():
                if isinstance(value, int):
                    names.setdefault((node.name, value), name)
    return names


def _is_renumbered(old: dict[tuple[str, int], str], new: dict[tuple[str, int], str]) -> bool:
    """Whether a number has another name now. An enum that is gone may be any of the added ones."""
    kept = {enum for enum, _ in old} & {enum for enum, _ in new}
    old_names, new_names = _names_by_number(old, kept), _names_by_number(new, kept)
    return any(old_names.get(number, names) != names for number, names in new_names.items())


def _names_by_number(members: dict[tuple[str, int], str], kept: set[str]) -> dict[tuple[str, int], set[str]]:
    """Group the names as if the enums outside `kept` were one."""
    names: dict[tuple[str, int], set[str]] = {}
    for (enum, number), name in members.items():
        names.setdefault((enum if enum in kept else "", number), set()).add(name)
    return names


def may_be_false_duplicate(sent: SentCall, tasks: TaskRegistry) -> bool:
    """Whether the call's own `dedup_id` has dropped it, and it has a numbered enum, if only as a default."""
    outgoing, receipt = sent
    if not receipt.duplicate or outgoing.unique or outgoing.call.dedup_id is None:
        return False
    task = tasks.get(outgoing.call.task)
    if task is not None and _defaults_in_id(outgoing.call, task):
        return True
    return bool(numbered_members(outgoing.call))


class OriginalCalls:
    """Compares the duplicates of one send with their stored originals. An unreadable original counts as equal."""

    def __init__(self, client: BaseClient[Any], settings: Settings, tasks: TaskRegistry) -> None:
        self._client = client
        self._settings = settings
        self._tasks = tasks
        self._bodies: dict[tuple[str, int], StoredBodies] = {}
        self._forbidden: set[str] = set()

    async def differ_from(self, sent: SentCall) -> bool:
        """Whether this duplicate is a false one. Raises: RaftqError."""
        queue = self._settings.queue(sent.outgoing.queue_name)
        call = sent.outgoing.call
        task = self._tasks.sender_of(sent.outgoing.queue_name, call.task)
        # An enum that is not part of the id must not make a true duplicate run again.
        has_enum = bool(_members_in_id(call, task) or _defaults_in_id(call, task))
        if queue in self._forbidden or not has_enum:
            return False
        source = queue, sent.receipt.partition
        if source not in self._bodies:
            self._bodies[source] = StoredBodies(self._client, *source)
        try:
            body = await self._bodies[source].at(sent.receipt.offset)
        except AccessDenied:
            self._forbidden.add(queue)
            return False
        if body is not None:
            with suppress(MalformedTask):
                return _is_false_duplicate(call, decode(body), task, self._tasks)
        return False

    async def false_duplicates(
        self, results: Sequence[SentCall | RaftqError]
    ) -> tuple[list[int], dict[int, RaftqError]]:
        """Return the positions of a batch's false duplicates, and the errors of those that stay unchecked.

        It stops at the first error, because during an outage each read would wait for its own timeout.
        """
        suspects = {
            position: each
            for position, each in enumerate(results)
            if isinstance(each, SentCall) and may_be_false_duplicate(each, self._tasks)
        }
        in_log_order = sorted(suspects, key=lambda position: suspects[position].receipt.offset)
        found: list[int] = []
        for checked, position in enumerate(in_log_order):
            try:
                if await self.differ_from(suspects[position]):
                    found.append(position)
            except RaftqError as error:
                return sorted(found), dict.fromkeys(in_log_order[checked:], error)
        return sorted(found), {}


def _is_false_duplicate(call: Call, original: Call, task: TaskDefinition, tasks: TaskRegistry) -> bool:
    """Whether the original may get another id from the code that has made the call."""
    # The parameters may have moved or been renamed, so any of the original's enums may be in its id.
    is_renumbered = _is_renumbered(numbered_members(original), _members_in_id(call, task))
    # No call describes its defaults. They can make a difference only if just one of the two uses them.
    if not is_renumbered and _defaults_in_id(original, task) == _defaults_in_id(call, task):
        return False
    if task.is_remote:
        return True
    if not is_renumbered:  # A moved parameter alone must not turn a duplicate into a second job.
        original = replace(original, argument_names=None, other_parameters=None)
    try:
        earlier = tasks.read(original)
    except InvalidCall:
        return True
    # JSON can change an id, as of a tuple, and a function may use the time. So both ids are made anew.
    with suppress(Exception):  # An id's function is the application's code.
        later = tasks.read(decode(encode(call)))
        if task.dedup_id(earlier.args, earlier.kwargs) == task.dedup_id(later.args, later.kwargs):
            return False
        return _differ_with_defaults(earlier, later, task, tasks)
    return is_renumbered


def _differ_with_defaults(earlier: Call, later: Call, task: TaskDefinition, tasks: TaskRegistry) -> bool:
    """Whether the ids still differ once a default has been through JSON, like the other call's argument."""

    def id_of(call: Call, other: Call) -> str | None:
        defaults = _used_defaults(call, task)
        for name in _used_defaults(other, task):
            defaults.pop(name, None)
        explicit = Call(task=call.task, args=call.args, kwargs=call.kwargs | defaults)
        read = tasks.read(decode(encode(task.written(explicit, None))))
        return task.dedup_id(read.args, read.kwargs)

    with suppress(Exception):  # A default may be unfit for sending, or for passing by name.
        return id_of(earlier, later) != id_of(later, earlier)
    return True


def with_next_id(outgoing: OutgoingCall) -> OutgoingCall:
    """Return a false duplicate with another id, which may be taken too.

    That id depends only on the previous one, so a repeat finds it however it passes its arguments.
    """
    text = f"after {outgoing.dedup_id}"
    call = replace(outgoing.call, dedup_id=hashlib.sha256(text.encode()).hexdigest()[:32])
    return outgoing._replace(call=call, body=encode(call), dedup_id=call.dedup_id)
