"""Adds "did you mean" suggestions to a command's error about a queue that does not exist."""

import re
from difflib import get_close_matches
from typing import Final

from raftq.base.wire import operations as ops
from raftq.client.client import AsyncClient
from raftq.errors import QueueNotFound, RaftqError

_QUOTED_NAME: Final = re.compile(r"'([^']+)'")
_SUGGESTED_MAX: Final = 3
_SIMILARITY_MIN: Final = 0.8


async def suggestion(client: AsyncClient, error: QueueNotFound) -> str | None:
    """A better text for the error, if the first page of the user's queues has similar names."""
    missing = _QUOTED_NAME.search(str(error))
    if error.reason != "missing" or missing is None:
        return None
    request = ops.QUEUE_NAMES(prefix="", after="", limit=ops.NAMES_MAX)
    try:
        reply = await client._call(request)  # noqa: SLF001 - the public list has no bound.
    except RaftqError:
        return None
    wanted = missing[1]
    names = [name for name in reply["names"] if name != wanted]
    prefixed = [name for name in names if name.endswith(wanted)]
    similar = prefixed or get_close_matches(wanted, names, cutoff=_SIMILARITY_MIN)
    if not similar:
        return None
    choices = " or ".join(map(repr, similar[:_SUGGESTED_MAX]))
    return f"queue {wanted!r} does not exist; did you mean {choices}? See `raftq queue list`"
