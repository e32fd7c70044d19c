"""Decides when the worker's process pool replaces a handler process, for `max_tasks` and `max_memory`."""

from typing import Final, NamedTuple, Self

from raftq.base.text.parsing import Size, parse_size, shown
from raftq.errors import InvalidArgument

_MIB: Final = 2**20


class ProcessLimits(NamedTuple):
    """`max_tasks` and `max_memory` of a `Worker`; None is no limit."""

    tasks: int | None = None
    memory: int | None = None

    @classmethod
    def read(cls, tasks: int | None, memory: Size | None, processes: int | None) -> Self:
        """Validate the two options. Raises: InvalidArgument."""
        if tasks is not None and (type(tasks) is not int or tasks < 1):
            raise InvalidArgument(f"max_tasks is at least 1, not {shown(tasks)}")
        size = None if memory is None else parse_size(memory, "max_memory")
        if size is not None and size < 10**6:
            raise InvalidArgument(f"max_memory is at least 1MB, not {shown(size)} bytes; give a unit, as in 500MB")
        if processes is None and (tasks or size):
            raise InvalidArgument(
                "max_tasks and max_memory replace handler processes: also set processes (--processes 1)"
            )
        return cls(tasks, size)

    def is_over_memory(self, memory: int) -> bool:
        return self.memory is not None and memory > self.memory

    def reached(self, tasks: int, memory: int) -> str | None:
        """Why a process with these figures is replaced, if it is."""
        if self.tasks and tasks >= self.tasks:
            return f"it has reached max_tasks ({tasks})"
        if self.is_over_memory(memory):
            return f"it uses {memory // _MIB} MiB, more than max_memory"
        return None
