"""Markers that `translating.py` puts into a task argument's JSON to tell `reading.py` how to read a part.

They are needed when the sender's types differ from the worker's, and the JSON alone would be ambiguous. They
exist only in memory: no message contains them.
"""

from dataclasses import dataclass
from typing import Any

from raftq.jobs.values.hints import TypeHint


@dataclass(frozen=True, slots=True)
class ChosenUnionMember:
    """Tells the reader to read `data` with these annotations, and not with the whole union that is declared."""

    data: Any
    hints: tuple[TypeHint, ...]


@dataclass(frozen=True, slots=True, eq=False)
class ParsedKey:
    """A dict key that is already parsed from its text into JSON data."""

    data: Any


class FieldsByName(dict[str, Any]):
    """The items of a named tuple, by the names of its fields."""
