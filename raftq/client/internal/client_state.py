"""Gives the facts about a client that code on top of it must share: its time, keys, timeouts and deadlocks."""

from collections.abc import Callable
from functools import partial
from typing import Any

from raftq.client.client import BaseClient
from raftq.client.encryption import Keyring
from raftq.client.environment import Outside
from raftq.client.internal.control_requests import router_of
from raftq.client.lifetime import ManagedClient
from raftq.client.transport.misuse import refuse_deadlock

__all__ = ["adaptive_timeout", "deadlock_check", "keyring_of", "next_timestamp", "outside_of"]


def outside_of(client: ManagedClient) -> Outside:
    """Return the clock, network and randomness of a cluster's or a federation's client. The simulator replaces them."""
    return client._resources.router.outside  # noqa: SLF001


def next_timestamp(client: BaseClient[Any]) -> int:
    """Return a time in microseconds since 1970, from the clock that stamps the client's own sends."""
    return client._times.now()  # noqa: SLF001


def keyring_of(client: BaseClient[Any]) -> Keyring:
    """Return the client's encryption keys. A forked child has another keyring."""
    return router_of(client).keyring


def adaptive_timeout(client: BaseClient[Any], seconds: float) -> float:
    """Return the timeout for a request that normally takes at most `seconds`. It grows in a slow cluster."""
    return router_of(client).allow(seconds)


def deadlock_check(client: BaseClient[Any]) -> Callable[[], None]:
    """Return a function to call on a thread before it blocks for this client.

    That raises `InvalidArgument` if the thread runs an embedded node without which the cluster cannot respond.
    """
    return partial(refuse_deadlock, router_of(client).url_addresses)
