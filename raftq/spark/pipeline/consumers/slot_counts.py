"""Parses `--consumers` and `--recorded-consumers` of `raftq replay`: how many slots each subscription gets.

A slot handles one message at a time. An amount is a number of slots, or a multiple of the recorded ones such as
"2.5x". It is given for all subscriptions, for those of a QUEUE, or for one QUEUE~SUBSCRIPTION. The most exact
name counts.
"""

import math
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from fractions import Fraction
from typing import Final

from raftq.base.security.permissions import SEPARATOR, split_pattern
from raftq.errors import InvalidArgument
from raftq.jobs.calls.flow_queues import holds_flows
from raftq.spark.pipeline.consumers.slots import SLOTS_MAX

Amount = int | str
Amounts = Amount | Mapping[str, Amount]
"""One amount for all subscriptions, or amounts by name."""

OTHERS: Final = "*"
"""The name for the subscriptions that no other name covers."""

_NUMBER: Final = re.compile(r"\s*\+?[0-9]{1,9}\s*")
_MULTIPLE: Final = re.compile(r"[0-9]{1,30}(\.[0-9]{1,9})?x")


@dataclass(frozen=True)
class SlotCounts:
    """Checked amounts by name. A `Fraction` is a multiple, and an `int` a number of slots."""

    amounts: Mapping[str, int | Fraction] = field(default_factory=dict)
    given: Amount | dict[str, Amount] | None = None
    """The argument, for the report."""

    @classmethod
    def parse(cls, given: Amounts | None, argument: str, *, has_multiples: bool) -> "SlotCounts":
        """Check the amounts of an argument, which errors call `argument`. Raises: InvalidArgument."""
        if given is None:
            return cls()
        by_name = given if isinstance(given, Mapping) else {OTHERS: given}
        if not by_name or not all(isinstance(name, str) and name for name in by_name):
            raise InvalidArgument(f"{argument} needs names like QUEUE or QUEUE~SUBSCRIPTION")
        amounts = {name: _amount(amount, argument, has_multiples=has_multiples) for name, amount in by_name.items()}
        return cls(amounts, given=dict(given) if isinstance(given, Mapping) else given)

    @property
    def queues(self) -> list[str]:
        """The only queues that get slots; empty if all do."""
        if OTHERS in self.amounts:
            return []
        return sorted({split_pattern(name).queues for name in self.amounts})

    def covers(self, queue: str, subscription: str) -> bool:
        return self._amount(queue, subscription) is not None

    def number(self, queue: str, subscription: str) -> int | None:
        """The subscription's slots, if they are given as a number."""
        amount = self._amount(queue, subscription)
        return amount if isinstance(amount, int) else None

    def slots(self, queue: str, subscription: str, *, recorded: int) -> int:
        """The slots of a subscription that is covered. A multiple is rounded up."""
        amount = self._amount(queue, subscription)
        assert amount is not None
        if isinstance(amount, int):
            return amount
        # The estimate is 0 if no handler ended an attempt.
        return min(math.ceil(amount * max(recorded, 1)), SLOTS_MAX)

    def unused_names(self, subscriptions: Collection[tuple[str, str]]) -> list[str]:
        """The names that fit none of these pairs of a queue and a subscription."""
        fitting = {name for pair in subscriptions for name in _names_of(*pair)}
        return sorted(self.amounts.keys() - fitting - {OTHERS})

    def _amount(self, queue: str, subscription: str) -> int | Fraction | None:
        names = _names_of(queue, subscription)
        return next((self.amounts[name] for name in names if name in self.amounts), None)


def _names_of(queue: str, subscription: str) -> tuple[str, ...]:
    names = (f"{queue}{SEPARATOR}{subscription}", queue)
    # A flow (a multi-step workflow) takes no slot of a worker, but would block a played one for its whole life.
    return names if holds_flows(queue) else (*names, OTHERS)


def _amount(given: object, argument: str, *, has_multiples: bool) -> int | Fraction:
    if type(given) is int and 1 <= given <= SLOTS_MAX:
        return given
    is_multiple = isinstance(given, str) and _MULTIPLE.fullmatch(given)
    if has_multiples and is_multiple and (multiple := Fraction(str(given).removesuffix("x"))):
        return multiple
    alternative = " or a multiple like 2x" if has_multiples else ""
    raise InvalidArgument(f"{argument} must be a whole number from 1 to {SLOTS_MAX:,}{alternative}, not {given!r:.100}")


def amounts_of_flags(values: Sequence[str]) -> Amounts | None:
    """The amounts of a repeated flag, whose values are AMOUNT or NAME=AMOUNT. They are not checked yet."""
    by_name: dict[str, Amount] = {}
    for value in values:
        name, equals, amount = value.rpartition("=")
        by_name[name if equals else OTHERS] = int(amount) if _NUMBER.fullmatch(amount) else amount
    if by_name.keys() == {OTHERS}:
        return by_name[OTHERS]
    return by_name or None
