"""Finds the cluster of `raftq dev` for an application without a URL, as `raftq worker` does."""

import logging
import socket
from contextlib import suppress
from typing import Final

from raftq.base.addresses import DEFAULT_PORT, Address
from raftq.base.connection_variables import URL_VARIABLE
from raftq.errors import InvalidArgument

ADDRESSES: Final = tuple(Address("127.0.0.1", DEFAULT_PORT + node) for node in range(3))

_PROBE_SECONDS: Final = 0.2

_log: Final = logging.getLogger("raftq.jobs")


def dev_cluster_url() -> str:
    """Return the URL of the first node that listens. The others may belong to another cluster.

    Raises: InvalidArgument if there is none, so that a deploy without its URL fails at once.
    """
    for address in ADDRESSES:
        with suppress(OSError), socket.create_connection(address, _PROBE_SECONDS):
            _log.warning("Jobs has no URL and RAFTQ_URL is not set, so it uses %s", address)
            return f"raftq://{address}"
    raise InvalidArgument(
        f"no server URL: pass one like raftq://host:{DEFAULT_PORT}, set {URL_VARIABLE}, or start a "
        "local cluster with `raftq dev`"
    )
