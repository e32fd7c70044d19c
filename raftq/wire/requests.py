"""The path by which the pickled `Receipts` of releases up to 0.8.0 name the class of their batches."""

from raftq.base.wire.requests import Published

__all__ = ["Published"]
