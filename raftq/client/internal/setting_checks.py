"""Checks URLs, keys and options as the client would, so that bad settings are refused before connecting."""

from raftq.client.administration.existing_queue import check_kind, differences
from raftq.client.api import ClientOptions
from raftq.client.encryption import MARKED_OVERHEAD_BYTES, OVERHEAD_BYTES, Keyring, ScopedKeys
from raftq.client.options import read_queue_options
from raftq.client.transport.url import parse_url

__all__ = [
    "MARKED_OVERHEAD_BYTES",
    "OVERHEAD_BYTES",
    "ClientOptions",
    "Keyring",
    "ScopedKeys",
    "check_kind",
    "differences",
    "parse_url",
    "read_queue_options",
]
