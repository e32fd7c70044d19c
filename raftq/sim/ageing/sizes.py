"""Measures a process's reachable objects and files, and finds those that grow, for the simulator's leak check.

Objects are summed under the last two attributes that lead to them, like `_router:Router._queues`, so that
a busy instance of a class hides no other. Sizes are in words: a reference counts as one, and so do eight
bytes of a buffer or file.
"""

import gc
import logging
import re
from array import array
from collections import Counter, deque
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextvars import Context
from functools import cache
from types import CodeType, FrameType, FunctionType, MemberDescriptorType, ModuleType
from typing import Any, Final

from raftq.sim.environment.disk import SimDisk
from raftq.sim.environment.handle import SimHandle
from raftq.sim.environment.task import SimTask

_WORD_BYTES: Final = 8
_SHARED: Final = (type, ModuleType, CodeType, FrameType, Context, logging.Logger)
_CONTAINERS: Final = (dict, list, tuple, set, frozenset, deque)
_BUFFERS: Final = frozenset({str, bytes, bytearray, array})
_SCALARS: Final = frozenset({int, float, bool, type(None)})


class ProcessSizes:
    """One measurement of one process."""

    def __init__(self) -> None:
        self.words = Counter[str]()
        self.paths: dict[str, str] = {}
        """The shortest path from a root to each attribute."""

    def add_files(self, disk: SimDisk) -> None:
        """Add a disk's files. Those of one directory count together if their names differ only in numbers."""
        for path in disk.paths():
            directory, _, name = path.rpartition("/")
            pattern = f"{directory}/{re.sub(r'[0-9a-f]*[0-9][0-9a-f]*', '*', name)}"
            self.words[pattern] += 1 + len(disk.contents(path)) // _WORD_BYTES
            self.paths[pattern] = "files"

    def add_objects(self, roots: Mapping[str, object]) -> None:
        """Add all that the roots refer to, except code and the simulator's own objects."""
        words = self.words
        for item, holder, referents in reachable(roots, self.paths):
            if type(item) in _BUFFERS:
                words[holder] += len(item) * getattr(item, "itemsize", 1) // _WORD_BYTES
            else:
                words[holder] += len(referents) if isinstance(item, _CONTAINERS) else 1


def reachable(roots: Mapping[str, object], paths: dict[str, str]) -> Iterator[tuple[Any, str, Collection[object]]]:
    """Yield each object but numbers once, with the attribute that holds it and what it refers to.

    `paths` receives the shortest path from a root to each attribute.
    """
    paths.update({name: name for name in roots})
    waiting: list[tuple[Any, str]] = [(root, name) for name, root in roots.items()]
    seen = set(map(id, roots.values()))
    for item, holder in waiting:
        kind: type = type(item)
        if kind in _BUFFERS:
            yield item, holder, ()
            continue
        if not _is_followed(kind):
            continue
        for attribute, value in _attributes(item) if _is_ours(kind) else ():
            if type(value) not in _SCALARS and id(value) not in seen:
                seen.add(id(value))
                label = f"{holder.rpartition('.')[2]}:{kind.__name__}.{attribute}"
                if label not in paths:
                    paths[label] = f"{paths[holder]}.{attribute}"
                waiting.append((value, label))
        referents = _referents(item)
        yield item, holder, referents
        for each in referents:
            if type(each) not in _SCALARS and id(each) not in seen:
                seen.add(id(each))
                waiting.append((each, holder))


@cache
def _is_followed(kind: type) -> bool:
    is_simulator = str(kind.__module__).startswith("raftq.sim.")
    return kind in {SimTask, SimHandle} or not (is_simulator or issubclass(kind, _SHARED))


@cache
def _is_ours(kind: type) -> bool:
    """Whether the class is raftq's. What a library's object refers to counts for the attribute above it."""
    return str(kind.__module__).startswith("raftq.")


@cache
def _slots(kind: type) -> list[str]:
    members = (each for base in kind.__mro__ for each in vars(base).items())
    return [name for name, each in members if isinstance(each, MemberDescriptorType)]


def _attributes(item: object) -> Iterable[tuple[str, object]]:
    kind: type = type(item)
    slots = [(name, getattr(item, name, None)) for name in _slots(kind)]
    return [*getattr(item, "__dict__", {}).items(), *slots]


def _referents(item: object) -> Collection[object]:
    if isinstance(item, FunctionType):  # Without its module's globals.
        return (*(item.__closure__ or ()), *(item.__defaults__ or ()))
    return gc.get_referents(item)


def growing(history: Sequence[ProcessSizes]) -> dict[str, float]:
    """Return what keeps growing, with its growth in words per measurement.

    The first quarter is the warm-up. Logs and caches fill and empty in turns, so the low point must
    rise in each later quarter, and end above the high point of the second.
    """
    quarter, found = len(history) // 4, {}
    for name in history[-1].words:
        series = [each.words[name] for each in history[-3 * quarter :]]
        second, third, last = (series[at * quarter : (at + 1) * quarter] for at in range(3))
        if min(second) < min(third) < min(last) and min(last) - max(second) >= quarter:
            found[name] = (min(last) - min(second)) / (2 * quarter)
    return found
