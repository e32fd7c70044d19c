"""The progress of `raftq mirror --standby`: each queue's lag and problems, for its output and its metrics."""

from collections.abc import Callable
from dataclasses import dataclass, field

from raftq.base.limits import SECOND


@dataclass
class QueueProgress:
    """The state of one primary queue's standby copy."""

    cut_at: int | None = None
    """The monotonic time of the primary's state that the standby has; None before the first copy."""
    messages: int | None = None
    """How many more messages the primary had when it last responded."""
    problem: str | None = None
    """Why it is not being copied."""
    warning: str | None = None
    missing_creator: str | None = None
    """The user who created it on the primary, if the standby queue records no creator."""


@dataclass
class StandbyProgress:
    """The progress of a whole mirror. `queues` are by their names on the primary."""

    now: Callable[[], int]
    queues: dict[str, QueueProgress] = field(default_factory=dict)
    incomplete: list[str] = field(default_factory=list)
    """Matching queues that are still being restored or copied into the primary."""
    orphans: dict[str, str] = field(default_factory=dict)
    """Why a standby is kept although the primary lacks its queue, by the standby's name."""
    split: list[str] = field(default_factory=list)
    """The standbys that are in other groups than the queues that share their transactions."""
    is_full: bool = False
    """Whether the standby has refused a write for lack of space since the last checkpoint."""
    generations: int = 0
    copied_bytes: int = 0
    error: str | None = None
    """Why the last attempt failed, if it did."""

    def lag_seconds(self, name: str) -> float | None:
        cut_at = self.queues[name].cut_at
        return None if cut_at is None else max(self.now() - cut_at, 0) / SECOND

    @property
    def problems(self) -> dict[str, str]:
        own = {name: each.problem for name, each in self.queues.items() if each.problem}
        return self.orphans | own

    @property
    def followed(self) -> list[str]:
        return [name for name, each in self.queues.items() if not each.problem]

    def largest_lag_seconds(self) -> float | None:
        """The largest lag of a followed queue; None while one of them has no complete copy."""
        lags = [self.lag_seconds(name) for name in self.followed]
        return None if None in lags else max(filter(None, lags), default=0.0)

    def lag_messages(self) -> int:
        return sum(self.queues[name].messages or 0 for name in self.followed)
