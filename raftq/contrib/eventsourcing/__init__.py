"""A persistence module for the `eventsourcing` library: set PERSISTENCE_MODULE to its name.

factory     the client and the logs of an application, from its settings
recorders   the library's recorders and subscriptions
aggregates  how an aggregate's events are stored as messages, and found again
"""

from raftq.errors import NotInstalled

try:
    import eventsourcing.persistence  # noqa: F401
except ImportError as missing:
    raise NotInstalled(
        'this module needs eventsourcing: run pip install ".[eventsourcing]" in a checkout of raftq'
    ) from missing

from raftq.contrib.eventsourcing.factory import Factory
from raftq.contrib.eventsourcing.recorders import (
    RaftqAggregateRecorder,
    RaftqApplicationRecorder,
    RaftqProcessRecorder,
    RaftqTrackingRecorder,
)

__all__ = [
    "Factory",
    "RaftqAggregateRecorder",
    "RaftqApplicationRecorder",
    "RaftqProcessRecorder",
    "RaftqTrackingRecorder",
]
