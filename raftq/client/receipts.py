"""The path by which the pickled receipts of releases 0.1.0 and 0.2.0 name their classes."""

from raftq.client.producing.receipts import Receipt, Receipts

__all__ = ["Receipt", "Receipts"]
