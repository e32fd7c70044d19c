"""Defines `Problem`, one finding in the report of `raftq analyze`, with its kinds and the weights that rank it.

A finding is about a period of time, or about the whole analyzed span.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from raftq.spark.analysis import figures
from raftq.spark.analysis.aggregates import Bucket, Stretch
from raftq.spark.analysis.causes.kinds import Cause
from raftq.spark.analysis.facts import Facts
from raftq.spark.analysis.replay_command import ReplayCommand

SLO_MISSED: Final = "slo_missed"
LATE: Final = "late"
SLOW_IN_FLIGHT: Final = "slow_in_flight"
FAILURE_SPIKE: Final = "failure_spike"
FAILING_TASK: Final = "failing_task"
CRASHES: Final = "crashes"
FAILURES: Final = "failures"
REMOVED: Final = "removed"
DEAD_LETTERS: Final = "dead_letters"
OUTAGE: Final = "outage"

HARM_OF_LOSS: Final = 10
"""A lost message needs a person, whereas a late one is still handled. So one outranks a few late ones."""
HARM_OF_FAILURE: Final = 0.1
"""A failed attempt that makes nothing late only wastes a consumer's time."""
ATTEMPTS_MIN: Final = 10
"""A finding about a share or a mean needs this many attempts, so that a single one is at most a tenth."""


@dataclass(frozen=True, kw_only=True)
class Problem:
    """One finding: something that needs attention. If it has `parts`, the names are those of the first."""

    kind: str
    name: str
    subscription: str
    title: str
    explanation: str
    """The evidence for its causes, and its harm."""
    text: str = field(init=False)
    """The facts, and then the explanation."""
    count: int
    """How many messages or attempts it concerns."""
    facts: Facts = field(default_factory=Facts)
    harm: float = 0.0
    """A message that is just late counts 1, and 1 more for each doubling of its time."""
    main_cause: Cause | None = None
    causes: Sequence[str] = ()
    task: str | None = None
    key: bytes | None = None
    is_ongoing: bool = False
    start: float | None = None
    stop: float | None = None
    """Both are None for a finding about the whole span."""
    timeline: Sequence[Bucket] = ()
    extent: Stretch | None = None
    """When it happened, even if it is about the whole span."""
    symptom: str = ""
    """For a finding about the whole span, an error or a reason that matches it with those of other queues."""
    sessions: Sequence[tuple[int, int]] = ()
    """The Raft group and the id of each consumer's session that was active during it."""
    parts: Sequence["Problem"] = ()
    """If one incident touched several subscriptions or recurred, the finding on each."""
    needs_consumers: bool = False
    """Whether more consumers would have helped its subscription."""
    replay: ReplayCommand | None = None

    def __post_init__(self) -> None:
        object.__setattr__(self, "text", " ".join([*self.facts.sentences(), self.explanation]))

    @property
    def replay_command(self) -> str | None:
        """A `raftq replay` command that plays its period with more consumers."""
        return None if self.replay is None else self.replay.command

    @property
    def label(self) -> str:
        """Its subscriptions, for a heading."""
        label = figures.label(self.name, self.subscription)
        others = len({(part.name, part.subscription) for part in self.parts}) - 1
        return f"{label} and {others:,} more" if others > 0 else label


def most_harmful_first(problems: Sequence[Problem]) -> list[Problem]:
    """Sort findings by their harm. One that is not over counts double, because its harm still grows."""
    return sorted(problems, key=lambda problem: -problem.harm * (2 if problem.is_ongoing else 1))
