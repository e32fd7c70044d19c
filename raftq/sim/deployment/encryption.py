"""The key of a simulator run's encrypted queues. Without the extra `security` there is none."""

from contextlib import AbstractContextManager
from importlib.util import find_spec
from typing import Final
from unittest import mock

from raftq.base.connection_variables import KEY_BYTES
from raftq.client.encryption import Keys
from raftq.sim.environment.entropy import generator

KEYS: Final[Keys] = {"*": bytes(range(KEY_BYTES))} if find_spec("cryptography") else {}


def seeded_nonces(seed: int) -> AbstractContextManager[object]:
    """Draw the nonces of encrypted bodies from the seed, because the trace covers every byte sent."""
    return mock.patch("raftq.client.encryption.secure_bytes", generator(seed, "seals").randbytes)
