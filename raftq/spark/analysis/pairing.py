"""Pairs each delivery with its outcome, for `raftq analyze` and the table `attempts`.

The result has a row for each *period*: a time that a message spent in flight, or waited without being
delivered.

The events of one message in one subscription are its life. They are put in order, and each is read with
its neighbors:

    waiting   delivered   nacked   delivered   nacked   discarded
    `-------- attempt 1 ------'                   `-- a wait --'
                            `----- attempt 2 -----'

Rules:

1. The order is that of `move` (which rises when a partition moves to another Raft group), the log `index` and
   `position`, never that of log time. The commands of an entry share their log time, and the log times of two
   groups differ.
2. An event that restates the one before it (see `raftq.past.log_events`) is dropped, or a delivery that is
   open at a move, or at a gap in the log, would appear twice.
3. A dead letter ends either an attempt or a wait, never both, so that the two can be added up.

A message's events can come from any part of any Raft group's log, so `paired` shuffles them into one Spark task. Each
task gets one bucket: some blocks of consecutive offsets. Events are shuffled as ranges of offsets, so a batch costs one
row until it is paired.
"""

from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property, partial, reduce
from typing import Any, Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raftq.base.endings import DELIVERY_LIMIT, FILTERED, FOREIGN, REPEATED, SETTLED_BEFORE
from raftq.broker.queue.effects import AGAIN, REMOVED, WAITING
from raftq.past.log_events import BACKLOG, HELD
from raftq.spark.analysis import array_columns
from raftq.spark.analysis.array_columns import TIME, coalesce, integers, latest, only_where, run_starts
from raftq.spark.analysis.event_tables import EMPTY, EVENTS, EventTables, joined, queue_names
from raftq.spark.datasets import Dataset, Keyed
from raftq.spark.task_runner import TaskRunner

ATTEMPTS: Final = pa.schema(
    {
        "queue_name": pa.string(),
        "queue": pa.int64(),
        "subscription": pa.string(),
        **dict.fromkeys(("partition", "offset"), pa.int64()),
        "key": pa.binary(),
        **dict.fromkeys(("sent_at", "due_at", "delivered_at", "ended_at"), TIME),
        "attempt": pa.int64(),
        **dict.fromkeys(("outcome", "error"), pa.string()),
        **dict.fromkeys(("session", "delivery"), pa.int64()),
        **dict.fromkeys(("task", "returned_to"), pa.string()),
    }
)
PERIODS: Final = pa.schema(
    {
        **{field.name: field.type for field in ATTEMPTS},
        **dict.fromkeys(("due_by", "first_due_at"), TIME),
        **dict.fromkeys(("is_first", "is_retry", "is_failed", "is_given_back"), pa.bool_()),
        "left_at": TIME,
        "reason": pa.string(),
        **dict.fromkeys(("message_due_at", "began_at"), TIME),
        **dict.fromkeys(("is_foreign", "is_timed_out", "is_lost", "is_at_limit"), pa.bool_()),
        "fate": pa.string(),
        "is_stored": pa.bool_(),
    }
)
"""`History.periods` describes most columns. `message_due_at` is when the message was first due, and
`began_at` the same since its last redrive or postponement. `is_foreign` is true for a dead letter that was
redriven to another subscription. The next three tell of an attempt, even a fatal one, that it timed out, that
its consumer vanished, and that it reached the `delivery_limit`. Only a message's last row has a `fate`: "acked",
"dead", "waiting", the reason of a discard, or "unchecked" if it ended in a gap. `is_stored` is whether the
subscription got the message in the span."""

_IN_FLIGHT: Final = ("delivered", HELD)
_UNACKED: Final = ("nacked", "expired", "requeued")
_WAITS: Final = (WAITING, BACKLOG, "redriven", *_UNACKED)
_LEAVES: Final = ("dead", "discarded", REMOVED)
_NO_EVENT: Final = -1

_BLOCK_OFFSETS: Final = 1_024
"""A block cannot be divided, and must fit a task even if its queue has hundreds of subscriptions."""
_BUCKET_ROWS_MIN: Final = 100_000
_ROWS_PER_BUCKET: Final = 700_000
"""A task sorts about this many events and messages in memory. A longer log takes more tasks, not more memory."""


class Restatement(NamedTuple):
    """A point at which the log lists each unfinished message: a snapshot after a gap, or a partition's move.

    A message that is left out has finished in a part of the log that the reader lacks, and would otherwise
    seem to wait or to be in flight forever.
    """

    log_time: int
    scope: Mapping[str, int]
    """The values that the events of its group or partition have, by column."""
    order_column: str
    order: int
    """It follows the events that have a lower value in `order_column`."""


class _EventRanges:
    """The columns of ranges of events. Each array has an added last item, for `_NO_EVENT`."""

    def __init__(self, table: pa.Table) -> None:
        self.table = table
        self._kinds = table["event"].unique().to_pylist()
        self._kind = np.append(array_columns.codes(table["event"]), len(self._kinds))
        self.time = np.append(array_columns.micros(table["log_time"]), np.nan)
        self.due = np.append(array_columns.micros(table["due_at"]), np.nan)
        self.index = self.integers("index")
        self.delivery = self.integers("delivery")
        self.delivery_count = self.integers("delivery_count")
        is_given_back = np.append(np.asarray(table["is_given_back"], bool), False)
        self.is_lost = np.append(np.asarray(table["is_lost"], bool), False)
        # A requeue has a reason only if the message is blamed for a consumer that vanished.
        self.is_harmless = is_given_back | (self.is_a("requeued") & self.has_reason(None))
        # With a delay, the message is postponed, and its wait begins anew.
        self.gives_back = is_given_back & (self.due == self.time)
        self.postpones = is_given_back & ~self.gives_back

    def integers(self, name: str) -> np.ndarray:
        return np.append(array_columns.integers(self.table[name]), 0)

    def is_a(self, *kinds: str) -> np.ndarray:
        return np.array([kind in kinds for kind in (*self._kinds, None)]).take(self._kind)

    def has_reason(self, reason: str | None) -> np.ndarray:
        return np.append(array_columns.is_among(self.table["reason"], [reason]), False)

    def take(self, name: str, rows: np.ndarray, where: np.ndarray) -> pa.ChunkedArray:
        return self.table[name].take(pa.array(rows, mask=~where | (rows == _NO_EVENT)))

    def is_repeat(self, own: np.ndarray, before: np.ndarray) -> np.ndarray:
        """Whether each event only restates the one before it (rule 2)."""
        is_in_flight = self.is_a(*_IN_FLIGHT)
        is_same_delivery = self.delivery[own] == self.delivery[before]
        repeats_delivery = is_in_flight[own] & is_in_flight[before] & is_same_delivery
        # After a gap, the message may have had attempts that the reader does not see. Its old due time is
        # then wrong. A redrive's event has no delivery count to tell that by.
        has_same_attempts = self.delivery_count[own] == self.delivery_count[before]
        is_same_wait = has_same_attempts | self.is_a("redriven")[before]
        repeats_wait = self.is_a(BACKLOG)[own] & self.is_a(*_WAITS)[before] & is_same_wait
        return np.asarray(repeats_delivery | repeats_wait)

    def is_fatal(self, end: np.ndarray, following: np.ndarray) -> np.ndarray:
        """Whether an attempt's end made a dead letter.

        That happens in the same entry, except that an SQS queue applies its limit at the next receive.
        """
        is_at_once = self.index[following] == self.index[end]
        is_at_limit = self.has_reason(DELIVERY_LIMIT)[following]
        is_dead = self.is_a(*_UNACKED)[end] & self.is_a("dead")[following]
        return np.asarray(is_dead & (is_at_once | is_at_limit))

    def precedes_any(self, rows: np.ndarray, restatements: Sequence[Restatement]) -> np.ndarray:
        distinct, places = np.unique(rows, return_inverse=True)
        table = self.table.take(distinct)
        precedes = np.zeros(len(distinct), bool)
        for each in restatements:
            conditions = [np.asarray(table[name]) == value for name, value in each.scope.items()]
            conditions.append(np.asarray(table[each.order_column]) < each.order)
            precedes |= np.logical_and.reduce(conditions)
        return precedes[places]


class _PeriodStarts(NamedTuple):
    """The events that may begin a period. The first five arrays hold rows of `_EventRanges`."""

    before: np.ndarray
    own: np.ndarray
    next: np.ndarray
    after_next: np.ndarray
    last: np.ndarray
    """The last event of the life, even if it was dropped."""
    offset: np.ndarray
    first_due: np.ndarray
    harmless_ends: np.ndarray
    round: np.ndarray
    """A number for the life. It changes when a finished message waits again, as in a new subscription."""
    first_of_round: np.ndarray
    last_of_round: np.ndarray
    """These two are rows of `_EventRanges` too."""
    start: np.ndarray
    """Like `round`, but it also changes at a redrive, and when a consumer postpones the message."""


def _neighbors(rows: np.ndarray, is_new_life: np.ndarray, *, following: bool) -> np.ndarray:
    if following:
        return np.roll(np.where(is_new_life, _NO_EVENT, rows), -1)
    return np.where(is_new_life, _NO_EVENT, np.roll(rows, 1))


def _starts_of(ranges: _EventRanges) -> _PeriodStarts:
    """The ranges must be sorted by subscription and partition, and then by rule 1."""
    table = ranges.table
    subscriptions = array_columns.codes(table["subscription"])
    partition_starts = run_starts(subscriptions, np.asarray(table["queue"]), np.asarray(table["partition"]))
    own, offset = array_columns.expand(np.asarray(table["offset"]), np.asarray(table["count"]))
    partition_code = partition_starts.cumsum()[own]
    order = np.lexsort((offset, partition_code))
    own, offset = own[order], offset[order]
    is_new = run_starts(partition_code, offset)
    last_of_life = own[np.roll(is_new, -1)]
    is_kept = ~ranges.is_repeat(own, _neighbors(own, is_new, following=False))
    own, offset, is_new = own[is_kept], offset[is_kept], is_new[is_kept]

    before = _neighbors(own, is_new, following=False)
    following = _neighbors(own, is_new, following=True)
    is_wait = ranges.is_a(*_WAITS)
    is_unserved = (following == _NO_EVENT) | ranges.is_a(*_LEAVES)[following]
    chosen = np.flatnonzero(ranges.is_a(*_IN_FLIGHT)[own] | (is_wait[own] & is_unserved))
    renews_wait = is_wait & ~ranges.gives_back
    new_due = only_where(renews_wait, coalesce(ranges.due, ranges.time))
    is_harmless = ranges.is_harmless[own]
    harmless_ends = is_harmless.cumsum()
    is_new_round = is_new | ranges.is_a("acked", "discarded", REMOVED)[before]
    rounds = is_new_round.cumsum()[chosen]
    starts_anew = ranges.is_a("redriven") | ranges.postpones
    return _PeriodStarts(
        before=before[chosen],
        own=own[chosen],
        next=following[chosen],
        after_next=_neighbors(following, is_new, following=True)[chosen],
        last=last_of_life[is_new.cumsum()[chosen] - 1],
        offset=offset[chosen],
        first_due=new_due[own[latest(renews_wait[own] | is_new)[chosen]]],
        harmless_ends=harmless_ends[chosen] - (harmless_ends - is_harmless)[latest(is_new)[chosen]],
        round=rounds,
        first_of_round=own[is_new_round][rounds - 1],
        last_of_round=own[np.roll(is_new_round, -1)][rounds - 1],
        start=(is_new_round | starts_anew[own]).cumsum()[chosen],
    )


class _PeriodColumns:
    """Computes the columns of `PERIODS`, with a row for each of `_PeriodStarts`."""

    def __init__(self, ranges: _EventRanges, restatements: Sequence[Restatement]) -> None:
        self._ranges = ranges
        self._restatements = restatements
        self._starts = starts = _starts_of(ranges)
        self._is_attempt = ranges.is_a(*_IN_FLIGHT)[starts.own]
        # A gap can hide the end of this delivery and the start of the one that the next event ends.
        is_same_delivery = ranges.delivery[starts.next] == ranges.delivery[starts.own]
        self._is_settled = self._is_attempt & self._next_is("acked", *_UNACKED) & is_same_delivery
        self._is_fatal = self._is_settled & ranges.is_fatal(starts.next, starts.after_next)
        self._is_open = self._is_attempt & ~self._is_settled & ~self._next_is(REMOVED)
        self._is_waiting = ~self._is_attempt & (starts.next == _NO_EVENT)

    def _next_is(self, *kinds: str) -> np.ndarray:
        return np.asarray(self._ranges.is_a(*kinds).take(self._starts.next))

    @cached_property
    def times(self) -> dict[str, np.ndarray]:
        ranges, starts, is_attempt = self._ranges, self._starts, self._is_attempt
        began = ranges.time[starts.own]
        ended = ranges.time[starts.next]
        # No duration may be negative. The log times of two groups can differ, and an SQS client can
        # lease a message again during its backoff.
        due_for_attempt = np.minimum(ranges.due[starts.before], began)
        seen_waiting = only_where(ranges.is_a(BACKLOG), ranges.time)[starts.before]
        first_due = np.fmin(starts.first_due, only_where(is_attempt, began))
        return {
            "due_at": np.where(is_attempt, due_for_attempt, ranges.due[starts.own]),
            "due_by": np.where(is_attempt, seen_waiting, began),
            "first_due_at": starts.first_due,
            "message_due_at": first_due[latest(run_starts(starts.round))],
            "began_at": only_where(~self._has_ended_unseen(), first_due[latest(run_starts(starts.start))]),
            "delivered_at": only_where(is_attempt, began),
            "ended_at": only_where(is_attempt & ~self._is_open, np.maximum(ended, began)),
            "left_at": only_where(~is_attempt, ended),
        }

    def _has_ended_unseen(self) -> np.ndarray:
        """Whether a delivery ended in a gap. Its outcome is `open`, but it must not count as late."""
        is_open = self._is_open
        has_ended = is_open & (self._starts.next != _NO_EVENT)
        last = self._starts.last[is_open]
        has_ended[is_open] |= self._ranges.precedes_any(last, self._restatements)
        return np.asarray(has_ended)

    def _outcomes(self) -> pa.Array:
        """The column `outcome`, for which the first condition that is true decides."""
        conditions = {
            "open": self._is_open,
            "waiting": self._is_waiting,
            "dead": self._is_fatal | self._next_is("dead"),
            "discarded": ~self._is_attempt,
            "requeued": self._next_is("requeued", REMOVED),
            **{kind: self._next_is(kind) for kind in ("acked", "nacked", "expired")},
        }
        chosen = np.select(list(conditions.values()), list(range(len(conditions))))
        return pa.array(list(conditions)).take(chosen)

    def table(self) -> pa.Table:
        ranges, starts, is_attempt = self._ranges, self._starts, self._is_attempt
        attempts_before = ranges.delivery_count[starts.own] - is_attempt
        is_unacked = self._is_settled & ~self._next_is("acked")
        return array_columns.with_columns(
            ranges.table.select(["queue", "subscription", "partition"]).take(starts.own),
            offset=starts.offset,
            outcome=self._outcomes(),
            attempt=ranges.take("delivery_count", starts.own, is_attempt),
            session=ranges.take("session", starts.own, is_attempt),
            delivery=ranges.take("delivery", starts.own, is_attempt),
            error=ranges.take("reason", starts.next, self._is_settled),
            reason=ranges.take("reason", starts.next, ~is_attempt),
            is_first=attempts_before == 0,
            is_retry=attempts_before > starts.harmless_ends,
            is_failed=is_unacked & (~ranges.is_harmless[starts.next] | self._is_fatal),
            is_given_back=is_unacked & ranges.gives_back[starts.next],
            is_timed_out=is_unacked & self._next_is("expired"),
            is_lost=is_unacked & ranges.is_lost[starts.next],
            is_at_limit=self._is_fatal & ranges.has_reason(DELIVERY_LIMIT)[starts.after_next],
            **{name: array_columns.timestamps(times) for name, times in self.times.items()},
        )

    def fates(self, is_kept: np.ndarray, since: int) -> dict[str, object]:
        """The columns `fate` and `is_stored` of the rows that are kept."""
        ranges, starts = self._ranges, self._starts
        first = starts.first_of_round[is_kept]
        last = starts.last_of_round[is_kept]
        is_last_row = np.roll(run_starts(starts.round[is_kept]), -1)
        is_unfinished = ranges.is_a(*_WAITS, *_IN_FLIGHT)[last] & is_last_row
        is_unseen = is_unfinished.copy()
        last_seen = starts.last[is_kept][is_unfinished]
        is_unseen[is_unfinished] = ranges.precedes_any(last_seen, self._restatements)
        is_discarded = ranges.is_a("discarded", REMOVED)[last]
        fate = pc.coalesce(
            ranges.take("reason", last, is_last_row & is_discarded),
            ranges.take("event", last, is_last_row & ~is_unfinished),
            pc.if_else(is_unfinished, pc.if_else(is_unseen, "unchecked", "waiting"), None),
        )
        # A message that a seek or a redelivery has reopened counts as stored again, as in the audit.
        is_reopened = ranges.is_a("redriven") & (ranges.has_reason(AGAIN) | ranges.has_reason(SETTLED_BEFORE))
        is_stored = (ranges.is_a(WAITING) | is_reopened)[first] & (ranges.time[first] >= since)
        return {"fate": fate, "is_stored": is_stored}

    def is_dropped(self, since: int) -> np.ndarray:
        """Whether a row is no period after all, or was over before `since`."""
        ranges, starts = self._ranges, self._starts
        ends_at_publish = ranges.has_reason(REPEATED) | ranges.has_reason(FILTERED) | ranges.has_reason(FOREIGN)
        never_waited = self._next_is("discarded") & ends_at_publish[starts.next]
        dropped = ~self._is_attempt & (never_waited | ranges.is_fatal(starts.own, starts.next))
        dropped |= coalesce(self.times["ended_at"], ranges.time[starts.next]) < since
        waiting = self._is_waiting
        dropped[waiting] |= ranges.precedes_any(starts.last[waiting], self._restatements)
        # A delivery that ended in a gap before the span would seem open throughout it.
        earlier = [each for each in self._restatements if each.log_time < since]
        dropped[self._is_open] |= ranges.precedes_any(starts.last[self._is_open], earlier)
        return np.asarray(dropped)


def periods_of(
    tables: EventTables, *, names: Mapping[int, str], restatements: Sequence[Restatement], since: int
) -> pa.Table:
    """The `PERIODS` that last until `since` or longer. The tables must have all events of their messages."""
    events = tables.events
    if not len(events):
        return PERIODS.empty_table()
    order = [np.asarray(events[name]) for name in ("position", "index", "move", "partition", "queue")]
    events = events.take(np.lexsort([*order, array_columns.codes(events["subscription"])]))
    periods = _PeriodColumns(_EventRanges(events), restatements)
    is_kept = ~periods.is_dropped(since)
    table = periods.table().filter(is_kept)
    messages = tables.messages.take(_message_rows(table, tables.messages))
    table = array_columns.with_columns(
        table,
        queue_name=queue_names(table, names),
        **periods.fates(is_kept, since),
        **{name: messages[name] for name in ("key", "sent_at", "task", "returned_to")},
    )
    table = array_columns.with_columns(table, is_foreign=_is_foreign(table))
    return table.select(PERIODS.names)


def _is_foreign(periods: pa.Table) -> np.ndarray:
    """Whether each message is a dead letter that was redriven to another subscription of its queue.

    As for a consumer, `returned_to` counts only in its queue, and only if its subscription is there.

    A message that has failed in a subscription is not foreign to it, because some handler has got it.
    """
    returned_to = periods["returned_to"]
    if returned_to.null_count == len(periods):
        return np.zeros(len(periods), bool)
    own = pc.binary_join_element_wise(periods["queue_name"], periods["subscription"], "~")
    marked_queue = pc.replace_substring_regex(returned_to, "~.*", "")
    conditions = [
        pc.equal(marked_queue, periods["queue_name"]),
        pc.is_in(returned_to, own.unique()),
        pc.not_equal(returned_to, own),
        pc.invert(pc.or_(periods["is_failed"], periods["is_retry"])),
    ]
    return np.asarray(reduce(pc.and_, conditions).fill_null(False), bool)


def _message_rows(periods: pa.Table, messages: pa.Table) -> pa.Array:
    """The row of each period's message, or null. If a forced recovery reused an offset, the newest counts."""
    newest_first = np.argsort(-array_columns.micros(messages["sent_at"]), kind="stable")
    identity = [
        np.concatenate([np.asarray(messages[name])[newest_first], np.asarray(periods[name])])
        for name in ("offset", "partition", "queue")
    ]
    order = np.lexsort(identity)
    first_equal = np.empty_like(order)
    first_equal[order] = order[latest(run_starts(*(column[order] for column in identity)))]
    found = first_equal[len(messages) :]
    return pa.array(newest_first).take(pa.array(found, mask=found >= len(messages)))


def bucket_count(tasks: TaskRunner, rows: int) -> int:
    return tasks.task_count(rows, size_min=_BUCKET_ROWS_MIN, size_max=_ROWS_PER_BUCKET)


def paired(
    event_tables: Dataset, *, buckets: int, names: Mapping[int, str], restatements: Sequence[Restatement], since: int
) -> Dataset:
    """A table of `pairing.PERIODS` for each of this many buckets."""
    pair = partial(_pair, names=names, restatements=restatements, since=since)
    return event_tables.map(partial(_scatter, buckets, _BLOCK_OFFSETS)).reduce(pair, tasks=buckets)


def _pair(shares: Iterable[EventTables], **context: Any) -> pa.Table:
    return periods_of(joined(shares), **context)


def _scatter(buckets: int, block_offsets: int, tables: EventTables) -> Keyed:
    def by_bucket(table: pa.Table) -> dict[int, pa.Table]:
        # The factors are primes, so that the first blocks of many partitions go to different buckets.
        first = integers(table["queue"]) * 1_000_003 + integers(table["partition"]) * 10_007
        blocks = integers(table["offset"]) // block_offsets
        return dict(array_columns.split(table, (first + blocks) % buckets))

    ranges = tables.events.select(EVENTS.names).filter(tables.events["subscription"].is_valid())
    events = by_bucket(_cut_at_blocks(ranges, block_offsets))
    messages = by_bucket(tables.messages)
    for bucket in sorted(events.keys() | messages.keys()):
        yield (bucket, EventTables(events.get(bucket, EMPTY.events), messages.get(bucket, EMPTY.messages)))


def _cut_at_blocks(ranges: pa.Table, block_offsets: int) -> pa.Table:
    start = integers(ranges["offset"])
    stop = start + integers(ranges["count"])
    first_block = start // block_offsets
    block_counts = np.where(stop > start, (stop - 1) // block_offsets - first_block + 1, 0)
    rows, block = array_columns.expand(first_block, block_counts)
    start = np.maximum(start[rows], block * block_offsets)
    stop = np.minimum(stop[rows], (block + 1) * block_offsets)
    return array_columns.with_columns(ranges.take(rows), offset=start, count=stop - start)
