"""Decides which failures end `raftq archive --follow`."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from raftq.errors import (
    AccessDenied,
    AuthenticationFailed,
    ConnectionFailed,
    InvalidArgument,
    NotInstalled,
    RaftqError,
    Timeout,
    UnsupportedVersion,
)
from raftq.limits import SECOND

REFUSED: Final = (AccessDenied, AuthenticationFailed, InvalidArgument)
"""From a store, these can pass too, as while a policy or a key is replaced."""
UNSUPPORTED: Final = (NotInstalled, UnsupportedVersion)
_PATIENCE_MICROS: Final = 300 * SECOND


class FinalRefusal(Exception):
    """Carries an error that no retry can change."""

    def __init__(self, error: RaftqError) -> None:
        self.error = error


@contextmanager
def refusals_are_final() -> Iterator[None]:
    """For decisions of the cluster or of the archiver itself, as opposed to the store's."""
    try:
        yield
    except REFUSED as error:
        raise FinalRefusal(error) from error


@dataclass
class Retries:
    """The archiver sets the fields as it gets further."""

    has_reached_cluster: bool = False
    has_opened_archive: bool = False
    refused_since: int | None = None
    """Since when every attempt has ended with a refusal by the store."""

    def allows(self, error: Exception, now: int) -> bool:
        if isinstance(error, UNSUPPORTED):
            return False
        if not self.has_opened_archive:  # Most failures then come from a wrong URL, path or key.
            return self.has_reached_cluster and isinstance(error, ConnectionFailed | Timeout)
        if not isinstance(error, REFUSED):
            self.refused_since = None
            return True
        if self.refused_since is None:
            self.refused_since = now
        # A process cannot see new keys in its environment, so in the end it needs a restart.
        return now - self.refused_since < _PATIENCE_MICROS
