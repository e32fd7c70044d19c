"""A message in SQS's terms: validates its body and attributes, and computes their MD5 digests and its ids.

An attribute is a header of the same name, holding text or bytes. Any type other than String and
Binary is in a second header, `aws.type.NAME`. SQS reserves the prefix `aws.` in attribute names.

`MessageId` and `SequenceNumber` are derived from the message's queue, partition and offset.
"""

import hashlib
import re
from base64 import b64encode
from collections.abc import Mapping
from contextlib import suppress
from decimal import Decimal
from typing import Final

from raftq.base.limits import KIB
from raftq.base.reserved_names import DEAD_HEADER_PREFIX, SQS_HEADER_PREFIX, SQS_TYPE_HEADER_PREFIX
from raftq.client.internal.message_copies import BaseMessage
from raftq.errors import AccessDenied, QueueNotFound
from raftq.federation.internal.gateway_client import GatewayFederatedClient
from raftq.gateway.clients import cluster_of, partition_name
from raftq.gateway.sqs.call import Json, RequestShape, SqsCall, fetch
from raftq.gateway.sqs.errors import SqsError, invalid
from raftq.gateway.sqs.sqs_queue import SqsQueue
from raftq.jobs.calls.message_names import sqs_id_at

Headers = dict[str, str | bytes | int | bool | None]

MAX_ATTRIBUTES: Final = 10
MAX_ATTRIBUTE_BYTES: Final = 56 * KIB
"""Leaves room in raftq's 64 KiB of headers for types, system attributes and a dead letter's origin."""
BODY_ENCODING: Final = "raftq-body-encoding"

_FORBIDDEN: Final = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f\ufffe\uffff]")
_SURROGATE: Final = re.compile("[\ud800-\udfff]")
_NAME: Final = re.compile(r"(?!aws\.|amazon\.|raftq-dead-)[\w-]+(\.[\w-]+)*", re.IGNORECASE)
_DATA_TYPE: Final = re.compile(r"(String|Number|Binary)(\..{1,249})?")
_NUMBER: Final = re.compile(r"[+-]?(\d{1,200}(\.\d{0,200})?|\.\d{1,200})([eE][+-]?\d{1,3})?", re.ASCII)


class MessageAttribute(RequestShape, omit_defaults=True):
    """A message attribute's value."""

    data_type: str
    string_value: str | None = None
    binary_value: bytes | None = None
    string_list_values: list[str] | None = None
    binary_list_values: list[bytes] | None = None

    @property
    def data(self) -> bytes:
        return self.binary_value or (self.string_value or "").encode()


def check_text(text: str) -> None:
    if found := _FORBIDDEN.search(text):
        raise SqsError("InvalidMessageContents", f"The message has the invalid character #x{ord(found[0]):X}.")


def mark_surrogates(text: str) -> str:
    """Replace unpaired surrogates with an invalid character that can be encoded, and then refused."""
    return _SURROGATE.sub("\uffff", text)


def escape_invalid(text: str) -> str:
    """Write the characters that XML cannot carry as backslash escapes."""
    return _FORBIDDEN.sub(lambda found: found[0].encode("unicode_escape").decode(), text)


def md5(data: bytes) -> str:
    return hashlib.md5(data, usedforsecurity=False).hexdigest()


def attributes_md5(attributes: Mapping[str, MessageAttribute]) -> str:
    def sized(data: bytes) -> bytes:
        return len(data).to_bytes(4) + data

    parts: list[bytes] = []
    for name in sorted(attributes):
        each = attributes[name]
        transport = b"\2" if each.binary_value else b"\1"
        parts += (sized(name.encode()), sized(each.data_type.encode()), transport, sized(each.data))
    return md5(b"".join(parts))


def attributes_size(attributes: Mapping[str, MessageAttribute]) -> int:
    return sum(len((name + each.data_type).encode() + each.data) for name, each in attributes.items())


def to_headers(attributes: Mapping[str, MessageAttribute]) -> Headers:
    """Validate message attributes, and return them as raftq headers. Raises: SqsError."""
    if len(attributes) > MAX_ATTRIBUTES or attributes_size(attributes) > MAX_ATTRIBUTE_BYTES:
        raise invalid(f"A message has at most {MAX_ATTRIBUTES} attributes of {MAX_ATTRIBUTE_BYTES} bytes in all.")
    headers: Headers = {}
    for name, each in attributes.items():
        if len(name) > 256 or not _NAME.fullmatch(name):
            raise invalid(f"The message attribute name {name!r} is invalid or reserved.")
        if each.string_list_values or each.binary_list_values:
            raise SqsError("UnsupportedOperation", "Message attribute lists are not supported.")
        if (kind := _DATA_TYPE.fullmatch(each.data_type)) is None:
            raise invalid(f"The type of attribute {name!r} must be String, Number or Binary.")
        value = each.binary_value if kind[1] == "Binary" else each.string_value
        if not value or (each.binary_value and each.string_value):
            raise invalid(f"Message (user) attribute '{name}' must contain a non-empty value of type '{kind[1]}'.")
        if _FORBIDDEN.search(each.data_type + (each.string_value or "")):
            raise invalid(f"The attribute {name!r} has an invalid character.")
        if kind[1] == "Number" and not _is_number(str(value)):
            raise invalid(f"The attribute {name!r} must be a number of at most 38 digits.")
        headers[name] = value
        if each.data_type not in ("String", "Binary"):
            headers[SQS_TYPE_HEADER_PREFIX + name] = each.data_type
    return headers


def _is_number(text: str) -> bool:
    if not _NUMBER.fullmatch(text):
        return False
    number = Decimal(text)
    digits = bytes(number.as_tuple().digits).strip(b"\0")
    return not digits or (len(digits) <= 38 and Decimal("1e-128") <= abs(number) <= Decimal("1e126"))


def from_headers(headers: Headers, patterns: tuple[str, ...]) -> dict[str, MessageAttribute]:
    """The attributes that a receive asked for by name, by `prefix.*` or with `All`."""
    prefixes = tuple(each[:-1].removesuffix(".") for each in patterns if each.endswith("*"))
    attributes = {}
    for name, value in headers.items():
        is_wanted = "All" in patterns or name in patterns or name.startswith(prefixes)
        if not is_wanted or name.startswith((SQS_HEADER_PREFIX, DEAD_HEADER_PREFIX)) or value in (None, "", b""):
            continue
        kind = str(headers.get(SQS_TYPE_HEADER_PREFIX + name, ""))
        if isinstance(value, bytes):
            attributes[name] = MessageAttribute(kind or "Binary", binary_value=value)
        elif isinstance(value, str):
            attributes[name] = MessageAttribute(kind or "String", value)
        else:
            kind = "String" if isinstance(value, bool) else "Number"
            attributes[name] = MessageAttribute(kind, str(value).lower())
    return attributes


def body_text(body: bytes) -> tuple[str, dict[str, MessageAttribute]]:
    """A body as text. One that is not UTF-8 becomes base64, with an attribute that says so."""
    try:
        return body.decode(), {}
    except UnicodeDecodeError:
        return _as_base64(body)


def _as_base64(body: bytes) -> tuple[str, dict[str, MessageAttribute]]:
    return b64encode(body).decode(), {BODY_ENCODING: MessageAttribute("String", "base64")}


def fit_for_xml(message: Json) -> Json:
    """A received message without the characters that XML cannot carry, which native producers can send.

    Such a body becomes base64, and such an attribute Binary. The digests are of what the client gets.
    """
    given: dict[str, MessageAttribute] = message.get("MessageAttributes", {})
    fitted = {escape_invalid(name): _fitted(each) for name, each in given.items()}
    if _FORBIDDEN.search(message["Body"]):
        text, marker = _as_base64(message["Body"].encode())
        message = message | {"Body": text, "MD5OfBody": md5(text.encode())}
        fitted |= marker
    if fitted == given:
        return message
    return message | {"MessageAttributes": fitted, "MD5OfMessageAttributes": attributes_md5(fitted)}


def _fitted(attribute: MessageAttribute) -> MessageAttribute:
    if _FORBIDDEN.search(attribute.data_type + (attribute.string_value or "")):
        return MessageAttribute("Binary", binary_value=attribute.data)
    return attribute


def message_id(queue: SqsQueue, partition: object, offset: object) -> str:
    """Derive the id from the position, so messages of non-SQS clients have one too, and duplicates share it."""
    return sqs_id_at(f"{queue.name} {queue.id} {queue.setting('CreatedTimestamp')}", partition, offset)


async def storing_queue(call: SqsCall, cached: SqsQueue, queue_id: int | None, cluster: str | None) -> SqsQueue:
    """Return the queue that has stored a message, given where its receipt or delivery is from. Raises: RaftqError.

    The cache may still have a deleted queue of that name, whose messages had the same positions and so the same ids.
    """
    client = call.client
    if queue_id is None:
        return cached
    if not isinstance(client, GatewayFederatedClient):
        is_current = queue_id == cached.id
    elif cluster is None:
        is_current = True
    else:  # Each part of a federated queue has an id of its own.
        is_current = await client.is_current(cached.name, revision=cached.id, cluster=cluster, part_id=queue_id)
    return cached if is_current else await fetch(client, cached.name)


def sequence_number(partition: int, offset: int) -> str:
    """It has 20 digits at any offset, so that programs may compare it as text."""
    return f"{10**15 + offset}{partition:04}"


async def original_id(call: SqsCall, queue: SqsQueue, message: BaseMessage) -> str:
    """Return the id to show for a message. A dead letter keeps its first id.

    For a dead letter of a federated queue, or of one that a native client created, that works only while that
    queue exists.
    """
    headers = message.headers
    if len(first := str(headers.get(DEAD_HEADER_PREFIX + "first-position", "")).rsplit(" ", 2)) == 3:
        identity, partition, offset = first
        if source := await _federated_source(call, identity, cluster_of(message)):
            return message_id(source, partition_name(message, partition), offset)
        return sqs_id_at(identity, partition_name(message, partition), offset)
    if DEAD_HEADER_PREFIX + "offset" in headers:
        with suppress(QueueNotFound, AccessDenied):
            source = await call.cache.get(call.client, str(headers.get(DEAD_HEADER_PREFIX + "queue")))
            if source.number("CreatedTimestamp") <= message.timestamp:
                return message_id(
                    source,
                    partition_name(message, headers.get(DEAD_HEADER_PREFIX + "partition")),
                    headers[DEAD_HEADER_PREFIX + "offset"],
                )
    return message_id(queue, partition_name(message, message.partition), message.offset)


async def _federated_source(call: SqsCall, identity: str, cluster: str | None) -> SqsQueue | None:
    """Return the federated queue that has the part with this identity. Raises: RaftqError.

    A node knows only the id of its part, and message ids are derived from the id of the whole queue.
    """
    client = call.client
    if cluster is None or not isinstance(client, GatewayFederatedClient):
        return None
    name, _, rest = identity.partition(" ")
    part_id, _, _created = rest.partition(" ")
    with suppress(QueueNotFound, AccessDenied):
        source = await call.cache.get(client, name)
        if str(await client.part_id(name, cluster)) == part_id:
            return source
    return None
