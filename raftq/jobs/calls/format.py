"""Encodes a call of a task as a message body, and decodes it. Senders, workers and tools all use this format.

The body is a JSON object, and readers ignore fields that they do not know. Queued messages and stored
results depend on this format and on the hashes in `scoped_dedup_id` and `call_id_at`, so none may change.
"""

import hashlib
import json
import math
from collections.abc import Iterable
from itertools import takewhile
from typing import Annotated, Any, Final, TypedDict

import msgspec

from raftq.base.reserved_names import SCHEDULE_HEADER
from raftq.client.internal.message_copies import BaseMessage
from raftq.jobs.calls import legacy

EXPIRES: Final = "expires"
"""The key of a call's `options` that has its time to live, in seconds."""

FLOW_TASK: Final = "raftq.flow"
"""The task in the message of a flow."""
PRIORITY_MAX: Final = 100
_Timestamp = Annotated[float, msgspec.Meta(ge=0, le=2**37)]

_OPTIONAL_FIELDS: Final = (
    "dedup_id",
    "options",
    "typed_arguments",
    "hinted_arguments",
    "annotated_by",
    "failed_job",
    "flow",
    "shapes",
    "types",
    "argument_names",
    "other_parameters",
    "names",
    "is_foreign",
)


class MalformedTask(ValueError):
    """The message is not a valid call, so no version of the application can run it."""


class UnknownTask(LookupError):
    """This process does not know the task, but a newer worker may."""


class FailedJob(TypedDict):
    """The job whose failure has led to a call."""

    job_id: str
    task: str
    error: str


class InFlow(TypedDict):
    """The job id of the flow that has sent a call, and the call's step, counted from 0."""

    id: str
    step: int


class Call(msgspec.Struct, frozen=True, kw_only=True):
    """A call of a task, which is the body of a job's message. Times are seconds since 1970."""

    task: str
    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    id: Annotated[str, msgspec.Meta(max_length=64)] | None = None
    priority: Annotated[int, msgspec.Meta(ge=-PRIORITY_MAX, le=PRIORITY_MAX)] = 0
    run_after: _Timestamp | None = None
    dedup_id: Annotated[str, msgspec.Meta(max_length=64)] | None = None
    options: dict[str, Any] | None = None
    """The task's options, for a process that has not imported the task's module."""
    typed_arguments: list[int | str] | None = None
    """The positions and keywords of the arguments that a worker must convert by their annotations."""
    hinted_arguments: list[int | str] | None = None
    """The arguments that also work unconverted: named tuples, and enums of text or numbers."""
    annotated_by: str | None = None
    """In a call of an `on_failure`, the task that has failed. Its annotations apply too."""
    failed_job: FailedJob | None = None
    """In a call of an `on_failure`, the job that has failed."""
    flow: InFlow | None = None
    shapes: list[dict[str, Any]] | None = None
    """The *shape*, a description of the sender's annotation, of each typed argument and then each hinted one."""
    types: str | None = None
    """The `joint_digest` of the shapes, in a call that has no room for them."""
    argument_names: Any = None
    """The parameters of the first `args` in the sender's code."""
    other_parameters: Any = None
    """The sender's parameters, in order. One like "*rest" has taken the `args` that have no name.

    If a decorator hides which of them the `args` reach, there are no `argument_names`.
    Earlier releases list only those that are not in `argument_names`.
    """
    names: str | None = None
    """The `joint_digest` of the parameters that the `args` are for, in a call that has no room for their names."""
    is_foreign: bool | None = None
    """Whether another program than raftq has written the call, as one in another language does. `decode` sets it."""

    @property
    def is_extended(self) -> bool:
        """Whether an argument has the extended format of `raftq.jobs.values`."""
        return any(shape.get("is_extended") for shape in self.shapes or ())

    def shared_id(self, offset: int) -> str | None:
        """Return the key under which duplicates of the message at this offset find its result."""
        return self.dedup_id and f"{self.dedup_id}:{offset}"


class _EncodedArguments(msgspec.Struct):
    args: list[Any]
    kwargs: dict[str, Any]


class _SenderMark(msgspec.Struct):
    """The field that `encode` writes in every call and every release, even as null, and other programs do not."""

    run_after: Any = msgspec.UNSET


_DECODER: Final = msgspec.json.Decoder(Call)
_MARK_DECODER: Final = msgspec.json.Decoder(_SenderMark)
_ARGUMENTS_DECODER: Final = msgspec.json.Decoder(_EncodedArguments)
_ENCODER: Final = json.JSONEncoder(separators=(",", ":"))


def encode(call: Call) -> bytes:
    """Return a call as a message body.

    This uses `json`, because msgspec would not keep NaN, lone surrogates and integers of any size.
    """
    return _ENCODER.encode(_fields(call)).encode()


def _fields(call: Call) -> dict[str, Any]:
    fields = msgspec.structs.asdict(call)
    for name in _OPTIONAL_FIELDS:
        if fields[name] is None:
            del fields[name]
    return fields


def with_arguments_of(call: Call, body: bytes) -> Call:
    """Return the call with the arguments in its encoding, which share no list or dict with the caller's."""
    try:
        own = _ARGUMENTS_DECODER.decode(body)
    except ValueError:  # See `_parse`.
        fields = json.loads(body)
        own = _EncodedArguments(args=fields["args"], kwargs=fields["kwargs"])
    return msgspec.structs.replace(call, args=own.args, kwargs=own.kwargs)


def argument_names(call: Call) -> list[str]:
    """Return the names of the first positional arguments, if the sender has given any."""
    return list(_well_formed(call.argument_names)[: len(call.args)])


def other_parameters(call: Call) -> tuple[str, ...]:
    return _well_formed(call.other_parameters)


def _well_formed(names: object) -> tuple[str, ...]:
    """Return a list of names, or none if another program has written something else."""
    if isinstance(names, (list, tuple)) and all(isinstance(name, str) for name in names):
        return tuple(names)
    return ()


def joint_digest(parts: Iterable[str]) -> str:
    """Return one short digest for all of a call's `shapes`, or for the names of its parameters."""
    return hashlib.sha256(" ".join(parts).encode(errors="backslashreplace")).hexdigest()[:6]


def encode_short(call: Call) -> bytes:
    """Encode a call with digests in place of its names and shapes, for stored work that has no room for those.

    The digests are never left out: a deploy could then give the values to other parameters or members unnoticed.
    """
    fields = {name: value for name, value in _fields(call).items() if value}
    if call.shapes and not call.is_extended and not any(shape.get("is_inferred") for shape in call.shapes):
        fields["types"] = joint_digest(shape["digest"] for shape in fields.pop("shapes"))
    fields.pop("argument_names", None)
    fields.pop("other_parameters", None)
    if meant := _meant_parameters(call):
        fields["names"] = joint_digest(meant)
    return _ENCODER.encode(fields).encode()


def _meant_parameters(call: Call) -> list[str]:
    """Return the parameters that the `args` reach in the sender's code, or all that they may reach."""
    names = argument_names(call)
    others = other_parameters(call)
    if len(names) == len(call.args):
        return names
    if names:
        return names + [name for name in others if name.startswith("*")][:1]
    return list(takewhile(lambda name: name not in call.kwargs, others))


def decode(body: bytes) -> Call:
    """Return the call in a message, with its arguments as plain JSON. Raises: MalformedTask."""
    call = _parse(body)
    if _is_foreign(call, body):
        call = msgspec.structs.replace(call, is_foreign=True)
    if call.typed_arguments:
        return msgspec.structs.replace(call, task=legacy.without_suffixes(call.task, is_extended=call.is_extended))
    return call


def _is_foreign(call: Call, body: bytes) -> bool:
    if call.other_parameters or call.names or call.flow or call.annotated_by:  # `encode_short` leaves out the mark.
        return False
    try:
        return _MARK_DECODER.decode(body).run_after is msgspec.UNSET
    except ValueError, RecursionError:  # See `_parse`.
        return False


def _parse(body: bytes) -> Call:
    """Parse a body. Raises: MalformedTask.

    Only `json` reads all that `encode` writes, but msgspec is eight times as fast, so it is tried first.
    """
    try:
        return _DECODER.decode(body)
    except ValueError, RecursionError:
        pass
    try:
        return msgspec.convert(json.loads(body), Call)
    except (ValueError, RecursionError) as error:
        raise MalformedTask(f"the message is not a call of a task: {error}") from None


def level_of(priority: int, levels: int) -> int:
    """Map a job's priority, from -100 to 100, to one of a queue's `levels` priorities.

    Priority 0 has the middle one to itself, and the others are spread evenly above and below it. So any positive
    priority overtakes the default, even in a queue with only two.
    """
    middle = (levels - 1) // 2
    if priority >= 0:
        return middle + math.ceil(priority * (levels - 1 - middle) / PRIORITY_MAX)
    return middle - math.ceil(-priority * middle / PRIORITY_MAX)


def scoped_dedup_id(dedup_id: bytes, *, queue_name: str, task_name: str) -> str:
    """Hash a dedup id with its queue and task, so that two tasks can both use an order's number."""
    # With a space in the name, the id "7" of the task "send mail" would equal the id "mail 7" of the task "send".
    one_word = task_name.replace(" ", "\0")
    scope = f"{queue_name} {one_word} ".encode()
    return hashlib.sha256(scope + dedup_id).hexdigest()[:32]


def is_tick(message: BaseMessage) -> bool:
    """Return whether a schedule has sent the message."""
    return SCHEDULE_HEADER in message.headers


def call_id(call: Call, message: BaseMessage) -> str:
    if call.id:
        return call.id
    return call_id_at(call, (message.queue, message.partition, message.offset), message.timestamp)


def call_id_at(call: Call, place: tuple[str, int, int], timestamp: float) -> str:
    """Return a call's id, or derive one from its position and timestamp if it has none.

    A schedule's messages share one body without an id. The derived id is the same for each attempt.
    """
    return call.id or id_from_position(place, timestamp)


def id_from_position(place: tuple[str, int, int], timestamp: float) -> str:
    return hashlib.sha256(repr((*place, timestamp)).encode()).hexdigest()[:32]
