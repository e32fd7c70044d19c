"""The replicated records of a subscription's seeks. `administration.seeking` has the rules."""

from typing import Any, Final, NamedTuple

REMEMBERED_REQUESTS: Final = 32


class SeekCounts(NamedTuple):
    """What a seek does to a subscription's messages."""

    repeated: int = 0
    """The messages that it has finished, has in flight or never had, and that it gets."""
    skipped: int = 0
    """The unfinished messages that it gives up."""
    dead: int = 0
    """The dead letters among `repeated`."""


class SeekOrder(NamedTuple):
    """The latest seek of the whole queue. Only partition 0 has one."""

    revision: int
    request: int
    """The random number that identifies the client's call."""
    targets: tuple[tuple[int, int], ...]
    """Each partition that it moves, with the offset."""
    counts: SeekCounts
    is_open: bool = True
    """Whether a partition may not have begun to move."""
    earlier_requests: tuple[int, ...] = ()

    def encoded(self) -> list[Any]:
        targets = [list(each) for each in self.targets]
        return [self.revision, self.request, targets, list(self.counts), self.is_open, list(self.earlier_requests)]

    @classmethod
    def restored(cls, values: list[Any]) -> "SeekOrder":
        revision, request, rows, counts, is_open, earlier = values
        targets = tuple((number, offset) for number, offset in rows)
        return cls(revision, request, targets, SeekCounts(*counts), is_open, tuple(earlier))


class SeekPosition(NamedTuple):
    """The latest seek of one partition."""

    revision: int
    target: int
    first_delivery: int
    """Deliveries with a lower id began before the seek, which has overtaken them (`consuming.overtaken`)."""
    unwanted: tuple[tuple[int, int], ...] = ()
    """Their messages from the target on that the subscription's present filter does not match."""

    @classmethod
    def restored(cls, values: list[Any]) -> "SeekPosition":
        revision, target, first_delivery, rows = values
        return cls(revision, target, first_delivery, tuple((start, stop) for start, stop in rows))
