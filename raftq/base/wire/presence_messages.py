"""Encodes PRESENCE frames, which replicate the advisory table of each node's load and status.

The table uses the Raft library pysyncobj. A frame's body is one of these CBOR maps:

    {type: "append_entries", term, commit_index, prevLogIdx, prevLogTerm, entries: [[command, index, term]]}
    {type: "append_entries", term, commit_index, serialized: [bytes, is_first, is_last]}
    {type: "next_node_idx",  next_node_idx, reset, success}
    {type: "request_vote",   term, last_log_index, last_log_term}
    {type: "response_vote",  term}
    {type: "report",         facts: {key: value, or null to delete it}}

All but the last are pysyncobj's messages, field for field, and the only ones accepted from a peer:
none of them makes the library run, load or forward anything. A report carries a node's own status
to the table's leader.

`decode` guarantees exactly these fields, with these types, within bounds and with consecutive
indexes, because pysyncobj validates nothing itself.
"""

from collections.abc import Callable
from typing import Any, Final

from raftq.base.limits import KIB
from raftq.base.wire import cbor
from raftq.errors import ProtocolError

APPEND: Final = "append_entries"
REPORT: Final = "report"

PRESENCE_BYTES_MAX: Final = 256 * KIB
"""Far above any real message: commands are batched up to 64 KiB."""

COMMAND_BYTES_MAX: Final = 48 * KIB
"""Below the size at which pysyncobj splits a command, which this format does not support."""

NUMBER_MAX: Final = (1 << 48) - 1
"""The highest index or term. A node that counts on from it stays within 64 bits."""


def _is_number(value: Any) -> bool:
    return type(value) is int and 0 <= value <= NUMBER_MAX


def _is_number_or_none(value: Any) -> bool:
    return value is None or _is_number(value)


def _is_flag(value: Any) -> bool:
    return type(value) is bool


def _are_entries(value: Any) -> bool:
    return type(value) is list and all(map(_is_entry, value))


def _is_entry(value: Any) -> bool:
    return (
        type(value) is list
        and [type(each) for each in value] == [bytes, int, int]
        and 0 < len(value[0]) <= COMMAND_BYTES_MAX
        and _is_number(value[1])
        and _is_number(value[2])
    )


def _is_chunk(value: Any) -> bool:
    return type(value) is list and [type(each) for each in value] == [bytes, bool, bool]


def _is_map(value: Any) -> bool:
    return type(value) is dict


Fields = dict[str, Callable[[Any], bool]]

_FIELDS: Final[dict[str, tuple[Fields, ...]]] = {
    APPEND: (
        {
            "term": _is_number,
            "commit_index": _is_number,
            "prevLogIdx": _is_number_or_none,
            "prevLogTerm": _is_number_or_none,
            "entries": _are_entries,
        },
        {"term": _is_number, "commit_index": _is_number, "serialized": _is_chunk},
    ),
    "next_node_idx": ({"next_node_idx": _is_number, "reset": _is_flag, "success": _is_flag},),
    "request_vote": ({"term": _is_number, "last_log_index": _is_number, "last_log_term": _is_number},),
    "response_vote": ({"term": _is_number},),
    REPORT: ({"facts": _is_map},),
}


def encode(message: dict[str, Any]) -> bytes:
    """Encode a message as CBOR. Raises: InvalidArgument if it is too long."""
    return cbor.encode(message, max_bytes=PRESENCE_BYTES_MAX)


def decode(body: memoryview | bytes) -> dict[str, Any]:
    """Validate a message, and return it in the form that pysyncobj expects.

    Raises: ProtocolError.
    """
    message = cbor.decode(body, max_bytes=PRESENCE_BYTES_MAX)
    kind = message.pop("type", None)
    for fields in _FIELDS.get(kind, ()) if type(kind) is str else ():
        if fields.keys() == message.keys() and all(is_valid(message[name]) for name, is_valid in fields.items()):
            if "entries" in message:
                message["entries"] = _in_order(message["prevLogIdx"], message["entries"])
            return {"type": kind, **message}
    raise ProtocolError(f"a presence message of type {str(kind)[:40]!r} with fields that do not fit")


def _in_order(previous: int | None, entries: list[list[Any]]) -> list[tuple[Any, ...]]:
    if entries:
        first = entries[0][1] if previous is None else previous + 1
        if [entry[1] for entry in entries] != list(range(first, first + len(entries))):
            raise ProtocolError("a presence message has entries out of order")
    return [tuple(entry) for entry in entries]
