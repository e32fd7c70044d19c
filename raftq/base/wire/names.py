"""Validates the names of queues, subscriptions and cursors, for clients and nodes alike.

The CONTROL requests that carry these names are declared in `raftq.base.wire.operations`.
"""

import re
from typing import Final

from raftq.base.security.permissions import SYSTEM_QUEUES
from raftq.errors import InvalidArgument, InvalidQueueName

DEFAULT_SUBSCRIPTION: Final = "default"
_NAME: Final = re.compile(r"(?!\.|__)[A-Za-z0-9._-]{1,80}", re.ASCII)
_PLAIN: Final = re.compile(r"[A-Za-z0-9._-]{1,80}", re.ASCII)

LETTERS_MAX: Final = 1_000
"""Dead letters in one response, which is one frame of control size."""


def check_queue_name(name: object) -> str:
    """Return `name` if it is a valid queue name.

    Raises: InvalidQueueName.
    """
    if not isinstance(name, str) or not (_NAME.fullmatch(name) or name in SYSTEM_QUEUES):
        raise InvalidQueueName(
            f"{repr(name)[:100]} is not a queue name: 1 to 80 of A-Z a-z 0-9 . _ -, and it starts "
            "neither with '.' nor with '__'"
        )
    return name


def check_subscription(name: object) -> str:
    """Return `name` if it is a valid subscription name.

    Raises: InvalidArgument.
    """
    return _check_plain(name, "subscription")


def check_cursor(name: object) -> str:
    """Validate the name of a reader's cursor."""
    return _check_plain(name, "cursor")


def _check_plain(name: object, what: str) -> str:
    if not isinstance(name, str) or not _PLAIN.fullmatch(name):
        start = name[:100] if isinstance(name, (str, bytes)) else name
        raise InvalidArgument(f"{repr(start)[:100]} is not a {what} name: 1 to 80 of A-Z a-z 0-9 . _ -")
    return name
