"""The environment variables that say how to reach a cluster, and the parser of the one with encryption keys.

The client, the commands, the task library, the integrations and Spark all read some of them.
"""

from typing import Final

from raftq.errors import InvalidArgument

URL_VARIABLE: Final = "RAFTQ_URL"
CA_VARIABLE: Final = "RAFTQ_TLS_CA"
TOKEN_FILE_VARIABLE: Final = "RAFTQ_TOKEN_FILE"  # noqa: S105
KEYS_VARIABLE: Final = "RAFTQ_ENCRYPTION_KEYS"
"""`Jobs` and the integrations read it, but a client does not. No flag takes keys: other users can read flags."""

KEY_BYTES: Final = 32
"""The length of an encryption key."""


def read_keys(text: str) -> dict[str, list[bytes]]:
    """Parse RAFTQ_ENCRYPTION_KEYS: comma-separated entries `queue=64 hex digits`.

    Raises: InvalidArgument.
    """
    keys: dict[str, list[bytes]] = {}
    for position, part in enumerate(filter(str.strip, text.split(",")), 1):
        queue, _, digits = part.partition("=")
        try:
            key = bytes.fromhex(digits)
        except ValueError:
            key = b""
        if len(key) != KEY_BYTES or not queue.strip():
            # Any part of a malformed entry may be the secret, so none is shown.
            raise InvalidArgument(
                f"entry {position} of RAFTQ_ENCRYPTION_KEYS is not QUEUE=KEY, with a key of "
                f"{2 * KEY_BYTES} hexadecimal digits; separate entries with commas"
            )
        keys.setdefault(queue.strip(), []).append(key)
    return keys
