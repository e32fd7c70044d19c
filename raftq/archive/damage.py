"""What is wrong with the records of an archive."""

from typing import NamedTuple, Self

from raftq.archive.repository import is_missing
from raftq.errors import Corrupted


class Damage(NamedTuple):
    """A record that is missing or altered. It described nothing after the time `until`, if that is known."""

    text: str
    is_missing: bool = False
    until: int | None = None

    @classmethod
    def of(cls, error: Corrupted, *, until: int | None = None) -> Self:
        return cls(str(error), is_missing(error), until)
