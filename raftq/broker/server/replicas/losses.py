"""Describes what a forced recovery from one replica is known to lose."""

from collections.abc import Callable, Iterator
from itertools import groupby
from typing import Final, NamedTuple

from raftq.base.ids import QueueId
from raftq.broker.queue.commands.losses import LostRange

_LISTED_RANGES: Final = 10
"""For each partition. The JSON output has all."""


class LostMessages(NamedTuple):
    """The messages and entries that a replica is known to have lost."""

    ranges: tuple[LostRange, ...] = ()
    """The messages that the recovered state needs, and whose bodies are gone. They are discarded."""
    dropped: tuple[LostRange, ...] = ()
    """The messages that were sent in `dropped_entries`, as far as is known."""
    dropped_entries: range = range(0)
    """The entries from the first gap after the snapshot on."""

    @property
    def discarded_messages(self) -> int:
        return sum(each.stop - each.start for each in self.ranges)

    @property
    def messages(self) -> int:
        """The number of discarded and dropped messages."""
        return self.discarded_messages + sum(each.stop - each.start for each in self.dropped)

    def describe(self, name_of: Callable[[QueueId], str]) -> Iterator[str]:
        """Describe the loss, in one line for each partition."""
        for partition, offsets in by_partition(self.ranges, name_of):
            yield f"lost messages of {partition}: {offsets}"
        if self.dropped_entries:
            yield (
                f"entries {self.dropped_entries[0]} to {self.dropped_entries[-1]} are dropped, because "
                "the first of them is lost. Whatever they did is undone, although it may have been "
                "acknowledged"
            )
        for partition, offsets in by_partition(self.dropped, name_of):
            yield f"dropped messages of {partition}: {offsets}"


def by_partition(ranges: tuple[LostRange, ...], name_of: Callable[[QueueId], str]) -> Iterator[tuple[str, str]]:
    """Name each partition of these sorted ranges, and list its offsets."""
    for (queue, partition), of_partition in groupby(ranges, lambda each: each[:2]):
        rows = list(of_partition)
        listed = [
            str(each.start) if each.stop == each.start + 1 else f"{each.start} to {each.stop - 1}"
            for each in rows[:_LISTED_RANGES]
        ]
        if len(rows) > _LISTED_RANGES:
            listed.append(f"and more up to {rows[-1].stop - 1}")
        name = name_of(queue)
        subject = f"queue {name!r} (id {queue})" if name else f"queue {queue}"
        count = sum(each.stop - each.start for each in rows)
        yield f"{subject}, partition {partition}", f"offsets {', '.join(listed)} ({count} in all)"
