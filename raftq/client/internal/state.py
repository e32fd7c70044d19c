"""Gives the facts about a client that code on top of it must share: its time, keys, timeouts and addresses."""

from typing import Any

from raftq.base.addresses import Address
from raftq.client.client import BaseClient
from raftq.client.encryption import Keyring
from raftq.client.internal.requests import router_of
from raftq.client.lifetime import ManagedClient
from raftq.client.ports import Outside

__all__ = ["adaptive_timeout", "addresses_of", "keyring_of", "next_timestamp", "outside_of"]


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


def addresses_of(client: BaseClient[Any]) -> tuple[Address, ...]:
    """Return the addresses in the client's URL."""
    return router_of(client).url_addresses
