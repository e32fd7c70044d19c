"""Reads the calls and dead letters that earlier releases have stored."""

from collections.abc import Collection
from typing import Final

from raftq.base.batch.returned import addressee_of
from raftq.client.internal.messages import BaseMessage

_TYPED_SUFFIX: Final = " (typed arguments)"
_EXTENDED_SUFFIX: Final = " (extended)"


def without_suffixes(task: str, *, is_extended: bool) -> str:
    """Return the task of a call with typed arguments. Releases 0.7.0 to 0.9.0 append these to its name."""
    return task.removesuffix(_EXTENDED_SUFFIX + _TYPED_SUFFIX if is_extended else _TYPED_SUFFIX)


def died_as_foreign(letter: BaseMessage, queue: str, subscription: str, existing: Collection[str]) -> bool:
    """Whether a letter was addressed to another subscription. Release 0.6.0 forwards its marker, but sets no flag."""
    time_us = letter.source.time_us(letter.offset)
    addressee = addressee_of(letter.headers, queue=queue, time_us=time_us)
    return addressee != subscription and addressee in existing
