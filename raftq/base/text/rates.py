"""Rates as people write them, such as "600/m". State machines read them too, so this has no I/O or clock."""

import re
from decimal import Decimal
from fractions import Fraction
from math import isfinite
from typing import Final

from raftq.errors import InvalidArgument

Rate = float | str
"""A number per second, or text such as "600/m" or "100/10s"."""

UNIT_SECONDS: Final = {
    unit: Decimal(seconds)
    for units, seconds in {
        "us µs μs microsecond microseconds": "0.000001",
        "ms msec millisecond milliseconds": "0.001",
        "s sec secs second seconds": "1",
        "m min mins minute minutes": "60",
        "h hr hrs hour hours": "3600",
        "d day days": "86400",
        "w week weeks": "604800",
    }.items()
    for unit in units.split()
}
_NUMBER: Final = r"\d{1,20}(?:\.\d{0,20})?|\.\d{1,20}"
_RATE: Final = re.compile(rf"({_NUMBER})(?: */ *({_NUMBER})? *([a-zA-Zµμ]+))?", re.ASCII)
_DENOMINATOR_MAX: Final = 1_000_000


def parse_rate(value: object, name: str) -> Fraction:
    """Return a `Rate` per second. `name` is what an error calls the value. Callers check the range.

    Raises: InvalidArgument.
    """
    if type(value) is int or (type(value) is float and isfinite(value)):
        return _rounded(Fraction(value))
    if isinstance(value, str) and (found := _RATE.fullmatch(value.strip())):
        count, periods, unit = found[1], found[2] or "1", found[3] or "s"
        if unit == "M":
            raise InvalidArgument(f"{name} {value!r} is ambiguous: M could mean minutes or months; use m or d")
        if seconds := Fraction(periods) * Fraction(UNIT_SECONDS.get(unit.lower(), 0)):
            return _rounded(Fraction(count) / seconds)
    raise InvalidArgument(f"{name} is a number per second or a value like 10/s, 600/m or 100/10s, not {value!r:.100}")


def _rounded(rate: Fraction) -> Fraction:
    """Limit a rate's denominator, but never round it to 0, which would mean no limit."""
    return rate.limit_denominator(_DENOMINATOR_MAX) or rate


def exact_rate(rate: Fraction) -> int | str:
    """Write a rate so that `parse_rate` reads it back: as a whole number per second, or as text such as "30/m"."""
    for unit, seconds in ("", 1), ("m", 60), ("h", 3_600), ("d", 86_400):
        if (count := rate * seconds).denominator == 1:
            return f"{count}/{unit}" if unit else int(count)
    return f"{rate.numerator}/{rate.denominator}s"
