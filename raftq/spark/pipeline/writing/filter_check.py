"""Warns when the Spark sink writes rows that a subscription's filter rejects only for the type of a header.

An example of such a near miss is the number 7 where the filter wants the text "7".
"""

import warnings
from collections.abc import Mapping
from contextlib import suppress

import pyarrow as pa

from raftq.base.batch import decode_headers
from raftq.base.filters import encode_filter
from raftq.base.filters.near_misses import NearMiss, NearMissFinder, explain_miss
from raftq.errors import RaftqError
from raftq.spark.client import PipelineClient


async def filters_of(client: PipelineClient, queue: str) -> dict[str, str]:
    """Return the queue's filters by subscription. A write does not fail for lack of them."""
    with suppress(RaftqError):
        described = await client.describe_queue(queue)
        return {name: encode_filter(wanted) for name, wanted in described.filters.items()}
    return {}


class FilterCheck:
    """Collects the first near miss of each subscription in the rows of one task."""

    def __init__(self, filters: Mapping[str, str]) -> None:
        self.near_misses: dict[str, NearMiss] = {}
        self._filters = list(filters.items())
        self._finder = NearMissFinder(list(filters.values()))

    def examine(self, raw_headers: pa.Array) -> None:
        if len(self.near_misses) == len(self._filters):
            return
        distinct = map(decode_headers, raw_headers.drop_null().unique().to_pylist())
        for headers in filter(self._finder.may_miss, distinct):
            for position in self._finder.missed(headers):
                subscription, text = self._filters[position]
                if subscription not in self.near_misses:
                    self.near_misses[subscription] = explain_miss(text, headers)


def warn_of_near_misses(queue: str, near_misses: Mapping[str, NearMiss]) -> None:
    for subscription, miss in near_misses.items():
        if "text" in miss.wanted:
            advice = 'write with .option("headersAsText", "true")'
        else:
            advice = "write that type; to copy a queue with its types, pass its raw_headers as headers"
        warnings.warn(
            f"subscription {subscription!r} of queue {queue!r} does not get some rows of this "
            f"write, because {miss}; {advice}",
            stacklevel=1,
        )
