"""What a translation puts into JSON, where JSON alone would mislead the reader. No message holds these."""

from dataclasses import dataclass
from typing import Any

from raftq.jobs.values.hints import Hint


@dataclass(frozen=True, slots=True)
class Chosen:
    """JSON that these annotations read, in place of the whole union that stands there."""

    data: Any
    hints: tuple[Hint, ...]


@dataclass(frozen=True, slots=True, eq=False)
class ParsedKey:
    """The key of an object as JSON instead of text."""

    data: Any


class ByName(dict[str, Any]):
    """The items of a named tuple, by the names of its fields."""
