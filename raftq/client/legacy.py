"""Loads the receipts that earlier releases pickled.

Such pickles also name their classes by the paths `raftq.client.receipts` and `raftq.wire.requests`,
so those modules exist.
"""

from typing import Any


def with_added_slots(slots: dict[str, Any]) -> dict[str, Any]:
    """Return the state of a pickled `Receipts`, with the slots that releases up to 0.5.0 lacked."""
    return {"_versions": None, "sent_batches": [None] * len(slots["_batches"]), **slots}
