"""Decides which failures end `raftq archive --follow`.

An archiver that has stopped leaves a gap once the nodes compact, so it retries nearly everything. It ends
only where the operator must act:

1. A library or a newer release is needed.
2. The cluster, or the archiver itself, refuses: the login, the passphrase or the archive's owner is wrong.
   A token file that has worked is the exception, because a new token needs no restart.
3. The run has not opened the archive yet. Most failures then come from a wrong URL, path or key, which the
   user should see at once. Only timeouts and failed connections are retried, once the cluster has responded.
4. The store has refused every attempt for five minutes. A refusal can be temporary, while a policy is
   replaced. But a process cannot see new keys in its environment, so in the end it needs a restart.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from raftq.base.limits import SECOND
from raftq.errors import (
    AccessDenied,
    AuthenticationFailed,
    ConnectionFailed,
    CredentialsExpired,
    InvalidArgument,
    NotInstalled,
    RaftqError,
    Timeout,
    UnsupportedVersion,
)

REFUSED: Final = (AccessDenied, AuthenticationFailed, InvalidArgument)
"""From the cluster these are final, and from a store they are retried for a while."""
UNSUPPORTED: Final = (NotInstalled, UnsupportedVersion)
_RETRY_REFUSALS_US: Final = 300 * SECOND


class FinalRefusal(Exception):
    """Carries an error that no retry can change."""

    def __init__(self, error: RaftqError) -> None:
        self.error = error


@contextmanager
def refusals_are_final() -> Iterator[None]:
    """Wrap the decisions of the cluster or the archiver, whose errors have the same types as the store's."""
    try:
        yield
    except CredentialsExpired:
        raise
    except REFUSED as error:
        raise FinalRefusal(error) from error


@dataclass
class ArchiverRetries:
    """Decides whether to retry, from how far the run has come.

    The archiver sets the flags, and clears `refused_since` after each round.
    """

    has_reached_cluster: bool = False
    has_opened_archive: bool = False
    refused_since: int | None = None
    """Since when every attempt has ended with a refusal by the store."""

    def allows(self, error: Exception, now: int) -> bool:
        if isinstance(error, UNSUPPORTED):
            return False
        if not self.has_opened_archive:
            return self.has_reached_cluster and isinstance(error, (ConnectionFailed, Timeout))
        if isinstance(error, CredentialsExpired) or not isinstance(error, REFUSED):
            self.refused_since = None
            return True
        if self.refused_since is None:
            self.refused_since = now
        return now - self.refused_since < _RETRY_REFUSALS_US
