"""Defines a subscription's balance, which says what became of each stored message, and renders it.

    waiting at the start + stored = acknowledged + dead + discarded + waiting + unchecked

The reports of `raftq audit` and `raftq analyze` both open with it.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

_NAME_COLUMNS: Final = ("queue", "subscription")
_TERMS: Final = ("stored", "acknowledged", "dead", "discarded", "waiting")
_START_COLUMN: Final = "waiting at start"
_REASONS_COLUMN: Final = "discarded as"


@dataclass(frozen=True, slots=True)
class Balance:
    """What became of the messages of one subscription, over all partitions of its queue."""

    queue: int
    subscription: str
    queue_name: str | None = None
    stored: int = 0
    """The messages that the queue stored for this subscription, whether or not its filter matches them.

    One that it got again after it had ended counts again.
    """
    acknowledged: int = 0
    dead: int = 0
    """The dead letters. One that was redriven counts where it is now."""
    discarded: Mapping[str, int] = field(default_factory=dict)
    """By reason, such as "filtered", "expired" or "cancelled"."""
    waiting: int = 0
    """The messages that are ready, scheduled, waiting for a retry or in flight."""
    unchecked: int = 0
    """The messages whose end the available history does not show."""
    waiting_at_start: int = 0
    """In an analysis, the unfinished messages that were stored before its span. They are not in `stored`."""

    @property
    def unexplained(self) -> int:
        """The stored messages that are in no term. It is 0 if the balance adds up."""
        ended = self.acknowledged + self.dead + sum(self.discarded.values())
        return self.waiting_at_start + self.stored - ended - self.waiting - self.unchecked

    def to_map(self) -> dict[str, Any]:
        """Plain values, for JSON."""
        return {
            "queue": self.queue,
            "queue_name": self.queue_name,
            "subscription": self.subscription,
            "waiting_at_start": self.waiting_at_start,
            "stored": self.stored,
            "acknowledged": self.acknowledged,
            "dead": self.dead,
            "discarded": dict(sorted(self.discarded.items())),
            "waiting": self.waiting,
            "unchecked": self.unchecked,
            "unexplained": self.unexplained,
        }


def totals(parts: Iterable[Balance]) -> list[Balance]:
    """Add up the parts of each subscription, such as its partitions.

    The result is sorted by name. Queues that have had the same name are sorted by id.
    """
    sums: dict[tuple[int, str], Balance] = {}
    for part in parts:
        key = part.queue, part.subscription
        sums[key] = _add(sums[key], part) if key in sums else part
    return sorted(sums.values(), key=lambda each: (_queue_label(each), each.queue, each.subscription))


def _add(first: Balance, second: Balance) -> Balance:
    return Balance(
        queue=first.queue,
        subscription=first.subscription,
        queue_name=first.queue_name or second.queue_name,
        stored=first.stored + second.stored,
        acknowledged=first.acknowledged + second.acknowledged,
        dead=first.dead + second.dead,
        discarded=dict(Counter(first.discarded) + Counter(second.discarded)),
        waiting=first.waiting + second.waiting,
        unchecked=first.unchecked + second.unchecked,
        waiting_at_start=first.waiting_at_start + second.waiting_at_start,
    )


def text_lines(balances: Sequence[Balance]) -> list[str]:
    """A table with aligned columns, or no lines if there is no subscription."""
    if not balances:
        return []
    rows = table_rows(balances)
    columns = rows[0]
    widths = [max(len(row[number]) for row in rows) for number in range(len(columns))]
    lines = []
    for row in rows:
        cells = [
            cell.rjust(width) if is_numeric(column) else cell.ljust(width)
            for column, cell, width in zip(columns, row, widths, strict=True)
        ]
        lines.append("  ".join(cells).rstrip())
    return lines


def is_numeric(column: str) -> bool:
    return column not in {*_NAME_COLUMNS, _REASONS_COLUMN}


def _queue_label(balance: Balance) -> str:
    return balance.queue_name or f"id {balance.queue}"


def table_rows(balances: Sequence[Balance]) -> list[list[str]]:
    """The headings, and a row for each balance. A rare column is left out if it would be empty."""
    cells = [_cells(balance) for balance in balances]
    rare = ("unchecked", "unexplained", _REASONS_COLUMN)
    used = [column for column in rare if any(row[column] not in {"", "0"} for row in cells)]
    opening = [_START_COLUMN] if any(balance.waiting_at_start for balance in balances) else []
    columns = [*_NAME_COLUMNS, *opening, *_TERMS, *used]
    return [columns, *([row[column] for column in columns] for row in cells)]


def _cells(balance: Balance) -> dict[str, str]:
    counts = balance.to_map() | {"discarded": sum(balance.discarded.values())}
    reasons = (f"{reason} {count:,}" for reason, count in sorted(balance.discarded.items()))
    return {
        "queue": _queue_label(balance),
        "subscription": balance.subscription,
        **{term: f"{counts[term]:,}" for term in (*_TERMS, "unchecked", "unexplained")},
        _START_COLUMN: f"{balance.waiting_at_start:,}",
        _REASONS_COLUMN: ", ".join(reasons),
    }
