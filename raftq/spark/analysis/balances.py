"""Adds up what became of the messages of each subscription, for the balance that opens a report.

A message counts once, by the column `fate` of `pairing.PERIODS`. One that a filter or a dedup id discarded at its
send has no period, and is counted while the log is read. Unlike an audit, this believes the state machine.
"""

import json
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from itertools import chain
from typing import Final

import pyarrow as pa

from raftq.base.endings import COUNTED_AS_ACKED, FILTERED, FOREIGN, FORMER_DEAD_LETTERS, REPEATED
from raftq.past.accounting.balance import Balance, totals
from raftq.spark.analysis.aggregates import SUBSCRIPTIONS_MAX
from raftq.spark.analysis.columns import is_among, is_within
from raftq.spark.datasets import Dataset, Keyed
from raftq.spark.time_span import TimeSpan

_AT_SEND: Final = (FILTERED, FOREIGN, REPEATED)
_TERMS: Final = {
    **dict.fromkeys(("acked", *COUNTED_AS_ACKED), "acknowledged"),
    **dict.fromkeys(("dead", *FORMER_DEAD_LETTERS), "dead"),
    "waiting": "waiting",
    "unchecked": "unchecked",
}
"""The field of `Balance` for each fate. Any other fate is the reason of a discard."""


def discarded_at_send(events: pa.Table, span: TimeSpan) -> Iterator[Balance]:
    """Yield the parts of the balances that no period has."""
    is_discard = is_among(events["event"], ["discarded"]) & is_among(events["reason"], _AT_SEND)
    is_counted = is_discard | is_among(events["event"], [FILTERED])
    counted = events.filter(is_counted & is_within(events["log_time"], span))
    groups = counted.group_by(["queue", "subscription", "reason"], use_threads=False)
    sums: Counter[tuple[int, str, str]] = Counter()
    for row in groups.aggregate([("count", "sum")]).to_pylist():
        if row["subscription"] is not None:
            sums[row["queue"], row["subscription"], row["reason"]] += row["count_sum"]
            continue
        for subscription in json.loads(row["reason"]):
            sums[row["queue"], subscription, FILTERED] += row["count_sum"]
    for (queue, subscription, reason), count in sums.items():
        yield Balance(queue, subscription, stored=count, discarded={reason: count})


def balances_of(periods: Dataset, at_send: Iterable[Balance], names: Mapping[int, str]) -> list[Balance]:
    """The balances of the subscriptions with the most messages, by name."""
    of_periods = periods.map(_parts).reduce(_largest, tasks=1).collect()
    parts = chain(*of_periods, at_send)
    return totals(replace(part, queue_name=names.get(part.queue)) for part in parts)


def _parts(periods: pa.Table) -> Keyed:
    keys = ["queue", "subscription", "fate", "is_stored"]
    messages = periods.select(keys).filter(~is_among(periods["fate"], [None, *_AT_SEND]))
    parts = []
    for row in messages.group_by(keys, use_threads=False).aggregate([([], "count_all")]).to_pylist():
        count = row["count_all"]
        fate = row["fate"]
        ending = {_TERMS[fate]: count} if fate in _TERMS else {"discarded": {fate: count}}
        origin = {"stored" if row["is_stored"] else "waiting_at_start": count}
        parts.append(Balance(row["queue"], row["subscription"], **origin, **ending))
    yield 0, parts


def _largest(parts: Iterable[list[Balance]]) -> list[Balance]:
    sums = totals(chain.from_iterable(parts))
    return sorted(sums, key=lambda each: -each.stored - each.waiting_at_start)[:SUBSCRIPTIONS_MAX]
