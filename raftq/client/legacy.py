"""Reads the pickled receipts and the dead letters that earlier releases have stored.

Their pickles also name their classes by the paths `raftq.client.receipts` and `raftq.wire.requests`,
so those modules exist.
"""

from collections.abc import Collection, Mapping
from typing import Any

from raftq.base.batch import HeaderValue
from raftq.base.batch.returned import addressee_of


def with_added_slots(slots: dict[str, Any]) -> dict[str, Any]:
    """Return the state of a pickled `Receipts`, with the slots that releases up to 0.5.0 lacked."""
    return {"_versions": None, "sent_batches": [None] * len(slots["_batches"]), **slots}


def died_as_foreign(
    headers: Mapping[str, HeaderValue], queue: str, subscription: str, existing: Collection[str], *, time_us: int
) -> bool:
    """Whether a letter was addressed to another subscription. Release 0.6.0 forwards its marker, but sets no flag."""
    addressee = addressee_of(headers, queue=queue, time_us=time_us)
    return addressee != subscription and addressee in existing
