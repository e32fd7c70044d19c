"""Encodes and recognizes the log entry that `raftq cluster recover` writes after a loss of quorum.

It is a membership entry with a second command, which names the surviving replica and the group's
former members. The entry is part of the log's hash chain, so it cannot be removed unnoticed.
"""

from typing import Any, Final

import cbor2

from raftq.log.raft.entry import MEMBERSHIP, Command, Entry, commands

_RECOVERED: Final = "recovered"


def encode_recovered(fields: dict[str, Any]) -> Command:
    """The command that records a forced recovery."""
    return Command(cbor2.dumps({"do": _RECOVERED, **fields}))


def recovered_in(entry: Entry) -> dict[str, Any] | None:
    """The fields of a forced recovery's entry; None for any other entry."""
    if entry.kind != MEMBERSHIP:
        return None
    items = commands(entry)
    if len(items) < 2:
        return None
    fields = cbor2.loads(items[1].header)
    return fields if isinstance(fields, dict) and fields.get("do") == _RECOVERED else None
