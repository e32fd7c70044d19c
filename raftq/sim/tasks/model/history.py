"""The history of a run: the calls that were made, the faults, and what tasks and users saw.

Times are the simulator's, in seconds. What has not ended yet ends at infinity.
"""

import math
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from raftq.sim.tasks.model.catalog import FLOW, PRIVATE_RESULT, TASKS, Configuration, DeclaredTask

Fate = Literal["succeeded", "failed", "failed for long", "rejected", "snoozed"]
"""How a task ends by itself. The third is a `Retry` with a long delay, and the last an uncounted one."""
CommandKind = Literal["cancel", "abort", "run_now", "retry"]
FaultKind = Literal["crash", "freeze", "outage", "restore", "gap"]


@dataclass(slots=True, kw_only=True)
class Call:
    """An `enqueue`, a flow, or a member of a flow. Its task gets the token as an argument."""

    token: int
    task: str
    service: str
    version: int
    values: dict[str, object]
    """The further arguments, by the names of the sender's parameters."""
    delay: float = 0
    fates: tuple[Fate, ...] = ()
    """How the task's first runs end. Later ones succeed."""
    rows: int = 0
    """The task reports each of these steps."""
    overrun: float = 0
    """The first run takes this much longer, and reports nothing meanwhile."""
    steps: tuple[tuple[int, ...], ...] = ()
    """The tokens of a flow's members."""
    flow: int | None = None
    """The token of a member's flow."""
    began: float
    committed: float = 0
    """When the sender began to commit the call's transaction, if it has one. A rollback leaves it at infinity."""
    ended: float = math.inf
    job_id: str | None = None
    """A member has none, because its sender does not learn it."""

    def __str__(self) -> str:
        return f"call {self.token} of {self.task}"

    @property
    def is_flow(self) -> bool:
        return self.task == FLOW

    @property
    def is_rolled_back(self) -> bool:
        return self.committed == math.inf

    @property
    def declared(self) -> DeclaredTask:
        return DeclaredTask() if self.is_flow else TASKS[self.task]

    @property
    def group(self) -> object:
        return self.values.get("group")


class Report(NamedTuple):
    """A report of progress. Its cursor is the number of the run that made it."""

    done: float
    run: int


@dataclass(slots=True, kw_only=True)
class RecordedRun:
    """One execution of a task's body."""

    number: int
    token: int
    job_id: str
    worker: str
    values: dict[str, object]
    began: float
    ended: float = math.inf
    ending: Fate | Literal["interrupted"] = "interrupted"
    """A run is interrupted by an exception that raftq raises in it, or by its worker's end."""
    error: str = ""
    """What a call to raftq has raised in the task."""
    may_have_acked: bool = False
    previous: list[object] | None = None
    """The results of the flow's previous step, once the task has read them."""
    resumed: Report | None = None
    reports: list[tuple[float, Report]] = field(default_factory=list)

    def __str__(self) -> str:
        return f"run {self.number} of call {self.token} at {self.began:.3f} s on {self.worker}"

    @property
    def result(self) -> str:
        """What the task returns if it succeeds."""
        return f"{PRIVATE_RESULT} {self.token}/{self.number}"

    @property
    def has_succeeded(self) -> bool:
        return self.ending == "succeeded"

    @property
    def has_failed(self) -> bool:
        return self.ending in {"failed", "failed for long", "rejected"}


class Alarm(NamedTuple):
    """One execution of an `on_failure`. `job_id` is that of `current().failure`."""

    token: int
    job_id: str | None
    own_job_id: str
    values: dict[str, object]
    at: float


@dataclass(slots=True, kw_only=True)
class Command:
    """What a user has done to a job. It is confirmed if it has returned True, or changed the job."""

    kind: CommandKind
    token: int
    job_id: str
    began: float
    ended: float = math.inf
    is_confirmed: bool = False

    def __str__(self) -> str:
        return f"the {self.kind} of call {self.token} at {self.began:.3f} s"

    @property
    def is_stop(self) -> bool:
        return self.kind in {"cancel", "abort"}


Outcome = Literal["unfinished", "succeeded", "failed", "cancelled", "forgotten"]


@dataclass(slots=True, kw_only=True)
class Look:
    """What `Job.result` and `Job.progress` have said, and `raftq job show` before and after them."""

    token: int
    job_id: str
    began: float
    ended: float
    outcome: Outcome
    result: object = None
    reason: str = ""
    error: str = ""
    progress: Report | None = None
    shown: tuple[Outcome, Outcome]
    status: Outcome | None = None
    """What `Job.status` has said after `Job.result`. Only a last look asks."""
    is_last: bool = False
    """Whether the job has had the time to end, without faults and with workers that fit every call."""

    def __str__(self) -> str:
        said = " ".join(filter(None, (self.outcome, self.reason, self.error[:200])))
        return f"call {self.token} at {self.began:.3f} s: {said}"


@dataclass(slots=True, kw_only=True)
class Fault:
    """A fault of one worker, or without a worker one of everything."""

    kind: FaultKind
    worker: str | None
    began: float
    ended: float = math.inf


@dataclass(slots=True, kw_only=True)
class WorkerLife:
    """The time in which one process takes jobs. Its name is never used again."""

    name: str
    service: str
    version: int
    began: float
    ended: float = math.inf


class RecordedTick(NamedTuple):
    """A run of a scheduled task, for the tick at the time `due`."""

    schedule: str
    due: int
    job_id: str


@dataclass(slots=True)
class History:
    """All that the model knows. Each list is in the order in which its items began, but looks as they ended."""

    configuration: Configuration
    calls: dict[int, Call] = field(default_factory=dict)
    runs: list[RecordedRun] = field(default_factory=list)
    alarms: list[Alarm] = field(default_factory=list)
    ticks: list[RecordedTick] = field(default_factory=list)
    commands: list[Command] = field(default_factory=list)
    looks: list[Look] = field(default_factory=list)
    faults: list[Fault] = field(default_factory=list)
    workers: list[WorkerLife] = field(default_factory=list)
    found_lost_jobs: list[str] = field(default_factory=list)
    """The ids that have led to a job although a restore had lost theirs."""
    stored_secrets: set[str] = field(default_factory=set)
    """The secrets that were found in the nodes' files."""
    repaired_at: float = math.inf
    """From then on no task fails, and no fault happens."""

    def runs_of(self, token: int) -> list[RecordedRun]:
        return [run for run in self.runs if run.token == token]

    def runs_of_job(self, job_id: str) -> list[RecordedRun]:
        return [run for run in self.runs if run.job_id == job_id]

    def members(self, flow: Call) -> list[Call]:
        return [self.calls[token] for step in flow.steps for token in step]

    def sharing_job(self, call: Call) -> list[Call]:
        """Return the call, and the others for which `enqueue` has returned the same job."""
        if call.job_id is None:
            return [call]
        return [other for other in self.calls.values() if other.job_id == call.job_id]
