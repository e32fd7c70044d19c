"""Adds up the parts of each subscription's history to its balance.

A *stretch* is a part of one subscription's history in one partition that the books have followed without a break.
An interval's end, a move or a gap in the log begins another. Each says how many messages had ended before it.
Those that no earlier stretch explains are unchecked.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Final, Literal, NamedTuple

from raftq.base.endings import COUNTED_AS_ACKED, FORMER_DEAD_LETTERS, SETTLED_BEFORE
from raftq.broker.queue.effects import AGAIN
from raftq.past.accounting.balance import Balance, totals
from raftq.past.accounting.books import ACKNOWLEDGED, UNEXPLAINED

_UNCHECKED: Final = "unchecked"


class Stretch(NamedTuple):
    """What became of a subscription's messages in a partition while it was followed."""

    queue: int
    partition: int
    subscription: str
    start: int
    """The subscription's first offset."""
    move: int
    """The number of the partition's last move."""
    ended_before: int | None
    """None if the stretch begins with the subscription."""
    ended: Mapping[str, int]
    """The messages that ended within it, as in `Account.ended`."""
    waiting: int
    dead: int
    """These two are as of its end."""
    close: Literal["current", "interrupted", "deleted"]
    """After an interrupted stretch, the subscription's messages went on out of sight."""
    origin: int = 0
    """The partition's first offset, which tells it from one that was restarted empty."""

    def is_continued_by(self, later: "Stretch") -> bool:
        is_same = later.start <= self.start and self.close != "deleted"  # A seek can lower the start.
        return is_same and later.origin == self.origin and later.ended_before is not None

    def joined(self, later: "Stretch") -> "Stretch":
        """The stretch from the beginning of this one to the end of the later one."""
        hidden = (later.ended_before or 0) - (self.ended_before or 0) - sum(self.ended.values())
        if hidden < 0:
            # A restore or a forced recovery has undone some of this stretch, and nothing says which part.
            return later
        ended = Counter(self.ended)
        ended.update(later.ended)
        ended[_UNCHECKED] += hidden
        return later._replace(ended_before=self.ended_before, ended=dict(ended))

    def balance(self) -> Balance:
        ended = Counter(self.ended)
        del ended[AGAIN]  # It is negative, so a message that came again counts twice, as does its end.
        stored = (self.ended_before or 0) + ended.total() + self.waiting + self.dead
        unchecked = (self.ended_before or 0) + ended.pop(_UNCHECKED, 0)
        if ended[SETTLED_BEFORE] < 0:  # It got its backlog in steps, and their beginning is hidden.
            unchecked += ended.pop(SETTLED_BEFORE)
        waiting = self.waiting
        dead = self.dead
        if self.close == "interrupted":
            unchecked += waiting + dead
            waiting = dead = 0
        del ended[UNEXPLAINED]
        acknowledged = sum(ended.pop(term, 0) for term in (ACKNOWLEDGED, *COUNTED_AS_ACKED))
        dead += sum(ended.pop(reason, 0) for reason in FORMER_DEAD_LETTERS)
        return Balance(
            queue=self.queue,
            subscription=self.subscription,
            stored=stored,
            acknowledged=acknowledged,
            dead=dead,
            discarded=dict(+ended),
            waiting=waiting,
            unchecked=unchecked,
        )


class History:
    """The stretches of all subscriptions. Each group's must be added in log order."""

    def __init__(self, stretches: Iterable[Stretch] = ()) -> None:
        self._stretches: dict[tuple[int, int, str], list[Stretch]] = {}
        self.extend(stretches)

    def __iter__(self) -> Iterator[Stretch]:
        for stretches in self._stretches.values():
            yield from stretches

    def extend(self, stretches: Iterable[Stretch]) -> None:
        for stretch in stretches:
            key = (stretch.queue, stretch.partition, stretch.subscription)
            known = self._stretches.setdefault(key, [])
            # Another group may have had the partition between two moves, so only one stay is joined here.
            if known and known[-1].move == stretch.move and known[-1].is_continued_by(stretch):
                known[-1] = known[-1].joined(stretch)
            else:
                known.append(stretch)

    def balances(self, queue_names: Mapping[int, str]) -> tuple[Balance, ...]:
        parts = (each for stretches in self._stretches.values() for each in _balances(stretches))
        return tuple(totals(replace(each, queue_name=queue_names.get(each.queue)) for each in parts))


def _balances(stretches: list[Stretch]) -> Iterator[Balance]:
    """A balance for each subscription that has had one name in one partition."""
    # A partition that was restarted empty has higher offsets, and counts its moves anew.
    whole, *others = sorted(stretches, key=lambda each: (each.origin, each.move))
    for stretch in others:
        if whole.is_continued_by(stretch):
            whole = whole.joined(stretch)
        else:
            # Unless the log shows its deletion, it has ended out of sight.
            if whole.close != "deleted":
                whole = whole._replace(close="interrupted")
            yield whole.balance()
            whole = stretch
    yield whole.balance()
