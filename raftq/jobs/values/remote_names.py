"""Lets the sender of a remote task have its own names for enum members and the fields of named tuples.

Two services need not share their classes, so they may agree only on values and positions. Those decide for a name
that the worker lacks, unless the common names show that one side has renumbered or reordered its class.
"""

import logging
from functools import lru_cache
from typing import Any, Final

from raftq.jobs.values.shapes import ShapeNode

log: Final = logging.getLogger("raftq.jobs")


def common_names(sent: ShapeNode, own: ShapeNode) -> set[str]:
    return _meanings(sent).keys() & _meanings(own).keys()


def differ_only_in_names(sent: ShapeNode, own: ShapeNode) -> bool:
    """Whether each name that both classes have stands for the same value or position."""
    sent_meanings = _meanings(sent)
    own_meanings = _meanings(own)
    return all(sent_meanings[name] == own_meanings[name] for name in common_names(sent, own))


def _meanings(node: ShapeNode) -> dict[str, Any]:
    if node.kind == "NamedTuple":
        return {name: position for position, name in enumerate(node.fields)}
    return node.members


@lru_cache(256)
def warn_of_other_names(sent_class: str, own_class: str) -> None:
    """Warn once, because a member that was replaced by another looks the same as one that was renamed."""
    log.warning(
        "a remote sender's %.200r has a name that %r lacks, so it is read by value or position", sent_class, own_class
    )
