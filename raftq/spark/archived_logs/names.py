"""Gives Spark tasks the mapping from queue ids to names of a log archive.

Spark pickles each task by itself. If each had the names of a month's short-lived queues, the plan would take
their number times that of the tasks. So a task with many names reads them from the archive instead.
"""

from collections.abc import Collection, Iterator, Mapping
from functools import cached_property
from typing import Final

from raftq.archive.reader import read_chain
from raftq.archive.repository import ArchiveRepository

_NAMES_CARRIED: Final = 200


def names_for_tasks(
    repository: ArchiveRepository, names: Mapping[int, str], queues: Collection[int] | None
) -> Mapping[int, str]:
    """The names by id, at least of these queues. None stands for all."""
    if queues is not None:
        return {queue: names[queue] for queue in queues if queue in names}
    return names if len(names) <= _NAMES_CARRIED else _StoredNames(repository)


class _StoredNames(Mapping[int, str]):
    def __init__(self, repository: ArchiveRepository) -> None:
        self._repository = repository

    @cached_property
    def _names(self) -> dict[int, str]:
        return read_chain(self._repository).contents().names

    def __getitem__(self, queue: int) -> str:
        return self._names[queue]

    def __iter__(self) -> Iterator[int]:
        return iter(self._names)

    def __len__(self) -> int:
        return len(self._names)
