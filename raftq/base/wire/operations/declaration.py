"""Defines `Operation`, with which the sibling modules declare CONTROL RPCs, and validates their requests.

A request's type is a TypedDict, whose annotations give each field's shape and bounds.
"""

from collections.abc import Callable, Mapping
from dataclasses import KW_ONLY, dataclass
from functools import cached_property
from typing import (
    Annotated,
    Any,
    Final,
    Generic,
    Literal,
    NamedTuple,
    ParamSpec,
    TypedDict,
    TypeVar,
    cast,
    get_args,
    get_origin,
    get_type_hints,
)

from raftq.base.ids import GroupId, QueueId
from raftq.base.levels import Rule
from raftq.base.limits import MAX_ANSWER_BYTES, MAX_PARTITIONS, TIMESTAMP_US_MAX
from raftq.base.wire import cbor, control
from raftq.errors import InvalidArgument

U32_MAX: Final = (1 << 32) - 1

Permission = Literal["authenticated", "send", "receive", "manage", "audit", "admin", "registry", "node"]
"""What the caller needs. "send", "receive" and "manage" apply to the queue that the request names.
"authenticated" admits any user who may see that queue. "registry" admits administrators and the other
clusters of a sharded registry. "node" operations are hidden from clients."""

Audit = Literal["denials", "first read", "rate-limited", "always"]
"""Which calls enter the audit trail. Every rule records denials; "first read" also records failures,
and one success per connection and group."""

_AUDIT: Final[dict[Permission, Audit]] = {"manage": "always", "admin": "always", "audit": "first read"}

Executor = Literal["any node", "metadata leader", "group leader", "partition leader", "all group leaders"]
"""Where an operation runs. Any node accepts the request, and forwards it to the leader of the metadata, of the
request's `group`, or of its `partition`. For "all group leaders" the accepting node queries those of a queue
and joins their replies."""


class Field(NamedTuple):
    """Annotates a request field. `low` and `high` bound an integer, or the length of other values."""

    shape: str = ""
    """The kind of value, such as "integer". By default it follows from the field's type."""
    low: int = 0
    high: int = (1 << 64) - 1
    required: bool = True
    """Taken from the request type. An optional field may also be null."""


QueueName = Annotated[str, Field("queue name")]
SubscriptionName = Annotated[str, Field("subscription")]
Word = Annotated[str, Field(low=1, high=256)]
Positive = Annotated[int, Field(low=1)]
U32 = Annotated[int, Field(high=U32_MAX)]
GroupNumber = Annotated[GroupId, Field(high=U32_MAX)]
QueueNumber = Annotated[QueueId, Field(high=U32_MAX)]
PartitionField = Annotated[int, Field(high=MAX_PARTITIONS - 1)]
Timestamp = Annotated[int, Field(high=TIMESTAMP_US_MAX)]
PageStart = Annotated[int, Field(low=-1, high=U32_MAX)]

Empty = TypedDict("Empty", {})
GroupRequest = TypedDict("GroupRequest", {"group": GroupNumber})
PageRequest = TypedDict("PageRequest", {"after": PageStart | None}, total=False)


class Freshness(TypedDict, total=False):
    """`unconfirmed` marks a reply from metadata that may be stale, because no metadata leader responded."""

    unconfirmed: bool


_Arguments = ParamSpec("_Arguments")
_Request = TypeVar("_Request", bound=Mapping[str, object])
Reply = TypeVar("Reply", bound=Mapping[str, object])


class Call(dict[str, Any], Generic[Reply]):
    """The CONTROL map of one request, typed by the reply that it gets."""

    def without_nulls(self) -> "Call[Reply]":
        return Call({name: value for name, value in self.items() if value is not None})


@dataclass(frozen=True)
class Operation(Generic[_Arguments, _Request, Reply]):
    """One operation. Call it with the fields of its request; they are sent in the order given."""

    name: str
    request: Callable[_Arguments, _Request]
    reply: type[Reply]
    permission: Permission
    executor: Executor = "any node"
    _: KW_ONLY
    needs: Rule | None = None
    """Below this rule's feature level the operation is refused with UnsupportedVersion."""
    linearizable: bool = False
    """The leader first confirms with a quorum that it has every acknowledged change."""
    repeatable: bool = True
    """Whether a caller may send the request again after an unknown outcome."""
    audit: Audit | None = None
    """By default it follows from the permission; see `audit_rule`."""
    needs_password: bool = False
    """Refused after a login by token, except to administrators: a stolen token must not be able to
    outlive its revocation."""
    cleans_system_queues: bool = False
    """Allowed to administrators on system queues, where an auditor's subscriptions and dead letters
    would otherwise outlast the retention."""
    page_bytes: int = 0
    """The size of a full reply, if it carries messages or parts of a log. A node reserves that first."""
    long_poll: bool = False
    """It may wait for long. A stopping node does not wait for it, and a change of its user ends it."""

    def __call__(self, /, *_: _Arguments.args, **fields: _Arguments.kwargs) -> Call[Reply]:
        return Call(do=self.name, **fields)

    def decode_reply(self, body: cbor.Buffer) -> Reply:
        """Decode the reply's CBOR map, without validating its fields. Raises: ProtocolError."""
        return cast("Reply", cbor.decode(body, max_bytes=MAX_ANSWER_BYTES))

    @property
    def audit_rule(self) -> Audit:
        return self.audit or _AUDIT.get(self.permission, "denials")

    @cached_property
    def fields(self) -> dict[str, Field]:
        """The request's fields with their bounds."""
        required = vars(self.request)["__required_keys__"]
        hints = get_type_hints(self.request, include_extras=True)
        return {name: field_of(hints[name])._replace(required=name in required) for name in hints}

    def check(self, request: Mapping[str, Any]) -> None:
        """Validate a request against the declared fields. Raises: InvalidArgument, InvalidQueueName."""
        for given in request:
            if given != "do" and given not in self.fields:
                raise InvalidArgument(f"{self.name} has no field {given[:80]!r}")
        for name, field in self.fields.items():
            if (value := request.get(name)) is not None:
                _check_field(f"{name} of {self.name}", field, value)
            elif field.required:
                raise InvalidArgument(f"{self.name} needs {name}")


SHAPES: Final = {str: "text", int: "integer", bool: "boolean", dict: "map", bytes: "bytes", list: "pairs"}
_NAMES: Final = {
    "queue name": control.check_queue_name,
    "subscription": control.check_subscription,
    "cursor": control.check_cursor,
}


def field_of(hint: Any) -> Field:
    """The shape and bounds that a request field's type declares."""
    origin, arguments = get_origin(hint), get_args(hint)
    if origin is Annotated:
        field: Field = arguments[1]
        return field._replace(shape=field.shape or field_of(arguments[0]).shape)
    if shape := SHAPES.get(origin or getattr(hint, "__supertype__", hint)):
        return Field(shape)
    return field_of(arguments[0])  # Of `Required`, `NotRequired` or `... | None`.


def _check_field(where: str, field: Field, value: Any) -> None:
    shape, given = field.shape, type(value)  # Not isinstance: True must not pass for an integer.
    if shape == "start":
        if given is dict and value.keys() == {"time"}:
            _check_field(f"the time of {where}", field_of(Timestamp), value["time"])
        elif value not in ("earliest", "latest") and (given is not int or value < 0):
            raise InvalidArgument(f"{where} is 'earliest', 'latest', an offset, or {{time: microseconds}}")
    elif SHAPES.get(given) != ("text" if shape in _NAMES else shape):
        raise InvalidArgument(f"{where} must be of shape {shape!r}, not {given.__name__}")
    elif shape in _NAMES:
        _NAMES[shape](value)
    elif given is int and not field.low <= value <= field.high:
        raise InvalidArgument(f"{where} is {field.low} to {field.high}, not {value}")
    elif given in {str, bytes, list} and not field.low <= len(value) <= field.high:
        raise InvalidArgument(f"{where} has a length of {field.low} to {field.high}")
    elif given is list and not all(map(_is_pair, value)):
        raise InvalidArgument(f"{where} is a list of [partition, offset]")


def _is_pair(value: Any) -> bool:
    if type(value) is not list or len(value) != 2:
        return False
    partition, offset = value
    return type(partition) is int and type(offset) is int and partition >= 0 and offset >= 0
