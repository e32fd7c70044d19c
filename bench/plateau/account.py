"""Attributes the memory of this process to its structures."""

import asyncio
import gc
import json
import sys
from collections import Counter
from pathlib import Path
from typing import Final

from raftq.sim.ageing import reachable

GARBAGE: Final = "garbage"
"""Unreachable cycles that the collector has not found yet."""
OTHER: Final = "code and globals"
_ALIGNMENT: Final = 16


def write(path: Path, objects: list[object], garbage: list[object]) -> None:
    """Write the bytes below each attribute as JSON. `objects` are all that the collector tracks."""
    loops = [each for each in objects if isinstance(each, asyncio.AbstractEventLoop)]
    roots = {"tasks": [asyncio.all_tasks(loop) for loop in loops], "loops": loops}
    sizes = Counter[str]()
    counted: dict[int, object] = {}
    for item, holder, referents in reachable(roots, {}):
        numbers = [each for each in referents if type(each) in (int, float)]
        sizes[holder.rpartition(":")[2]] += _count([item, *numbers], counted)
    sizes[GARBAGE] = _count_with_leaves(garbage, counted)
    sizes[OTHER] = _count_with_leaves(objects, counted)
    unfinished = path.with_suffix(".tmp")
    unfinished.write_text(json.dumps(sizes))
    unfinished.rename(path)


def _count_with_leaves(items: list[object], counted: dict[int, object]) -> int:
    """Also count what the items hold and the collector does not track, such as text and numbers."""
    total = 0
    while items:
        total += _count(items, counted)
        referents = gc.get_referents(*items)
        items = [each for each in referents if not gc.is_tracked(each) and id(each) not in counted]
    return total


def _count(items: list[object], counted: dict[int, object]) -> int:
    """Return the bytes of those items that have not been counted before."""
    total = 0
    for item in items:
        if id(item) not in counted:
            counted[id(item)] = item
            size = sys.getsizeof(item)
            total += size + -size % _ALIGNMENT
    return total
