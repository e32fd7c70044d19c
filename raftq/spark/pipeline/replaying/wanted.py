"""Applies subscriptions' filters to replayed messages, so that `raftq replay` expects only those that match.

A message that a subscription filters out is no loss when the replay verifies the target.
"""

from collections import Counter
from collections.abc import Mapping

import pyarrow as pa

from raftq.base.batch import decode_headers
from raftq.base.filters import Matcher
from raftq.errors import ProtocolError
from raftq.spark.pipeline import blocks


class SubscriptionFilters:
    """The filters of one queue, from their canonical texts by subscription."""

    def __init__(self, texts: Mapping[str, str]) -> None:
        self._names = [name for name, text in texts.items() if text]
        self._matcher = Matcher(texts[name] for name in self._names)

    def uninterested(self, rows: pa.RecordBatch) -> list[frozenset[str]]:
        """For each row, the subscriptions that do not want it."""
        if not self._names:
            return [frozenset()] * len(rows)
        headers = blocks.to_list(rows["raw_headers"])
        by_headers = {encoded: self._uninterested_in(encoded) for encoded in set(headers)}
        return [by_headers[encoded] for encoded in headers]

    def count_filtered(self, rows: pa.RecordBatch) -> Counter[str]:
        """How many rows each subscription filters out."""
        return Counter(name for names in self.uninterested(rows) for name in names)

    def _uninterested_in(self, encoded: bytes | None) -> frozenset[str]:
        try:
            mask = self._matcher.match(decode_headers(encoded or b""))
        except ProtocolError:  # The state machine takes such headers for none.
            mask = 0
        return frozenset(name for bit, name in enumerate(self._names) if not mask >> bit & 1)
