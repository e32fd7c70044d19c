"""Another import path of `raftq.calls.ids`."""

from raftq.calls.ids import JobId, not_found

__all__ = ["JobId", "not_found"]
