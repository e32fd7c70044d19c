"""The start of every session command: who sent it and its number, by which a retry is recognized.

`state.sessions` has the rules of that deduplication.
"""

from typing import Final, NamedTuple

from raftq.base.ids import SessionId
from raftq.base.limits import FORMAT_VERSION
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.packing import packed, packed_names


class CommandSender(NamedTuple):
    """The session that sent a command, and the command's number in it."""

    session: SessionId
    attachment: int
    """The number of the client's connection. A reconnect raises it, and fences the old connection."""
    number: int
    wanted: int
    """The lowest number whose reply is still wanted. Invariant: wanted <= number."""


NO_SESSION: Final = SessionId(0)
"""Marks an operator's command that is not deduplicated. A receive always has a session."""
SESSIONLESS: Final = CommandSender(NO_SESSION, 0, 0, 0)
"""The sender of administrative commands, which are idempotent and need no session."""


def session_prefix(kind: int, by: CommandSender, names: int, count: int = 0) -> bytes:
    """The start of a session command's header."""
    return packed(layout.BY_STRUCT, kind, FORMAT_VERSION, names, count, *by)


def encode_named(kind: int, by: CommandSender, body: bytes, *texts: str) -> bytes:
    """A session command that has fixed fields, and then names."""
    return session_prefix(kind, by, len(texts)) + body + packed_names(*texts)
