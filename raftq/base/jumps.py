"""Says where numbers go on after history has gone back, by a restore, a promotion or a recovery.

Programs still hold offsets, versions and fencing tokens from the lost time, and nobody knows how far those went.
One backup can also be restored twice. So numbers jump to a *floor* that follows the wall clock, which is all that
the two histories share. `docs/decisions/0082-numbers-go-forward.md` has the reasons.
"""

from typing import Final, NamedTuple

from raftq.base.ids import GENERATION_OFFSETS, MAX_GENERATION

OFFSETS_PER_MICROSECOND: Final = 4
"""How fast the floor rises. A partition that averaged more since its last jump would be above the next floor."""
FIRST_FLOOR: Final = (MAX_GENERATION + 1) * GENERATION_OFFSETS
"""Above every offset of a group that was abandoned below feature level 10."""
FIRST_FLOOR_MICROS: Final = 1_735_689_600_000_000
"""The start of 2025. The floor stays below 2**53, and so exact as a JSON number, until 2080."""


class Jump(NamedTuple):
    """The offsets [start, stop) of a partition, which have no messages.

    `start` is the end of the surviving history, and `stop` the offset of the first new message.
    """

    start: int
    stop: int

    def has_lost(self, position: int) -> bool:
        """Whether a reader whose next offset is `position` has read a message of the lost time."""
        return self.start < position < self.stop


def floor_at(wall_micros: int) -> int:
    """The lowest offset or delivery number that no history can have used before that time."""
    return FIRST_FLOOR + max(wall_micros - FIRST_FLOOR_MICROS, 0) * OFFSETS_PER_MICROSECOND
