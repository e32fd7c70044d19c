"""Checks URLs, keys and options as the client would, so that bad settings are refused before connecting."""

from raftq.client.administration.existing import differences
from raftq.client.api import ClientOptions
from raftq.client.encryption import KEYS_VARIABLE, MARKED_OVERHEAD_BYTES, OVERHEAD_BYTES, Keyring, ScopedKeys, read_keys
from raftq.client.options import MessageOptions, QueueOptions, Start, read_options, read_queue_options
from raftq.client.producing.encoding import checked_headers, checked_key
from raftq.client.transport.url import CA_VARIABLE, DEFAULT_PORT, TOKEN_FILE_VARIABLE, VARIABLE, Address, parse_url

__all__ = [
    "CA_VARIABLE",
    "DEFAULT_PORT",
    "KEYS_VARIABLE",
    "MARKED_OVERHEAD_BYTES",
    "OVERHEAD_BYTES",
    "TOKEN_FILE_VARIABLE",
    "VARIABLE",
    "Address",
    "ClientOptions",
    "Keyring",
    "MessageOptions",
    "QueueOptions",
    "ScopedKeys",
    "Start",
    "checked_headers",
    "checked_key",
    "differences",
    "parse_url",
    "read_keys",
    "read_options",
    "read_queue_options",
]
