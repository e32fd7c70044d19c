"""The logger of the kombu transport."""

import logging
from typing import Final

log: Final = logging.getLogger("raftq.kombu")
