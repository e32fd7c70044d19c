"""Gives the task library access to a client's encryption keys, which are outside the client's public API.

Its main use is to encrypt an application's auxiliary logs with the key of the application's queues.
"""

from collections.abc import Iterable
from typing import Any

from raftq import QueueSummary
from raftq.client.internal.requests import BaseClient
from raftq.client.internal.state import keyring_of


def borrow_key(client: BaseClient[Any], queue: str, lenders: Iterable[str]) -> None:
    """Let `queue` use the keys of `lenders`, as in `Keyring.borrow`.

    A forked child has a new keyring, so call this before each send.
    """
    keyring_of(client).borrow(queue, lenders)


def check_key(client: BaseClient[Any], queue: QueueSummary) -> None:
    """Find out without a send whether the client has the queue's key. Raises: AccessDenied."""
    accept_as_it_is(client, queue)
    keyring_of(client).sealer(queue.name, is_encrypted=bool(queue.config.get("encrypted")))


def accept_as_it_is(client: BaseClient[Any], queue: QueueSummary) -> None:
    """Make the client send to a queue whose encryption the caller has checked, as in `Keyring.expect`."""
    keyring_of(client).expect(queue.name, is_encrypted=bool(queue.config.get("encrypted")))


def sealed_for(client: BaseClient[Any], queue: str, record: bytes) -> bytes:
    """Encrypt a record for a plain log with the key of `queue`. Readers with it decrypt. Raises: AccessDenied."""
    return keyring_of(client).seal_marked(queue, record)


def opened(client: BaseClient[Any], record: bytes) -> bytes:
    """Return a record that was read from a log, unless it is still as `sealed_for` made it. Raises: AccessDenied.

    A reader without the key would otherwise skip it, and take a stored result for a missing one.
    """
    keyring = keyring_of(client)
    return keyring.open_marked(record) if keyring.is_marked(record) else record


def names_with_keys(client: BaseClient[Any]) -> set[str]:
    """Return the queues for which the client has a key, of their own or borrowed."""
    return keyring_of(client).names()
