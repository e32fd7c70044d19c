"""Sends the requests for which the client has no public call, with its routing, retries and clock."""

from typing import Any

from raftq.client.administration.filter_changes import changed_filter
from raftq.client.administration.message_status import StatusLookup, check_positions, status_of
from raftq.client.administration.positions import MessageReference, NamedMessage, QueuePosition, locate, read_references
from raftq.client.client import BaseClient
from raftq.client.compat import older_nodes
from raftq.client.compat.older_nodes import lacks_operation
from raftq.client.lifetime import announce_outages
from raftq.client.ports import Outside, default_outside
from raftq.client.transport.connection import ResponseWait, resolve
from raftq.client.transport.paging import fetch_pages
from raftq.client.transport.queue_info import QueueInfo
from raftq.client.transport.retry import pause_before
from raftq.client.transport.routing import Router
from raftq.client.transport.sweeper import CacheSweeper

__all__ = [
    "BaseClient",
    "CacheSweeper",
    "MessageReference",
    "NamedMessage",
    "Outside",
    "QueueInfo",
    "QueuePosition",
    "ResponseWait",
    "Router",
    "StatusLookup",
    "announce_outages",
    "changed_filter",
    "check_positions",
    "default_outside",
    "fetch_pages",
    "lacks_operation",
    "locate",
    "older_nodes",
    "pause_before",
    "read_references",
    "resolve",
    "router_of",
    "status_of",
]


def router_of(client: BaseClient[Any]) -> Router:
    """Return the client's router. A forked child has another one."""
    return client._router  # noqa: SLF001 - the one place that hands it out.
