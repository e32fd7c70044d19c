"""Finds the rows of the Spark sink that a subscription's filter rejects only for the type of a header.

An example of such a near miss is the number 7 where the filter wants the text "7". It is a warning, unless the header
is text that nobody asked for: that is what a copy without `raw_headers` makes of every type, so it is refused.
"""

import warnings
from collections.abc import Mapping
from contextlib import suppress

import pyarrow as pa

from raftq.base.batch import decode_headers
from raftq.base.filters import encode_filter
from raftq.base.filters.near_misses import NearMiss, NearMissFinder, explain_miss
from raftq.errors import InvalidArgument, RaftqError
from raftq.spark.cluster_connection import PipelineClient


async def filters_of(client: PipelineClient, queue: str) -> dict[str, str]:
    """Return the queue's filters by subscription. A write does not fail for lack of them."""
    with suppress(RaftqError):
        described = await client.describe_queue(queue)
        return {name: encode_filter(wanted) for name, wanted in described.filters.items()}
    return {}


class FilterCheck:
    """Collects the first near miss of each subscription in the rows of one task."""

    def __init__(self, queue: str, filters: Mapping[str, str], *, allows_text: bool) -> None:
        self._queue = queue
        self._allows_text = allows_text
        self.near_misses: dict[str, NearMiss] = {}
        self._filters = list(filters.items())
        self._finder = NearMissFinder(list(filters.values()))

    def examine(self, raw_headers: pa.Array) -> None:
        """Call it before the rows are written. Raises: InvalidArgument."""
        if not self._filters:
            return
        distinct = map(decode_headers, raw_headers.drop_null().unique().to_pylist())
        for headers in filter(self._finder.may_miss, distinct):
            for position in self._finder.missed(headers):
                subscription, text = self._filters[position]
                miss = explain_miss(text, headers)
                if miss.sent == "text" and not self._allows_text:
                    raise InvalidArgument(
                        f"subscription {subscription!r} of queue {self._queue!r} would not get some rows of this "
                        f"write, because {miss}; keep the source's column raw_headers, which has the types, or "
                        'write text all the same with .option("headersAsText", "true")'
                    )
                self.near_misses.setdefault(subscription, miss)


def warn_of_near_misses(queue: str, near_misses: Mapping[str, NearMiss]) -> None:
    for subscription, miss in near_misses.items():
        if "text" in miss.wanted:
            advice = 'write with .option("headersAsText", "true")'
        else:
            advice = "write that type"
        warnings.warn(
            f"subscription {subscription!r} of queue {queue!r} does not get some rows of this "
            f"write, because {miss}; {advice}",
            stacklevel=1,
        )
