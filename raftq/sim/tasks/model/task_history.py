"""The history of a run: what the application declares, the calls and faults, and what tasks and users saw.

The application is declared as data, which both its code and the model read. The queries at the end find what in a
history can explain a repeated run, a death or a cancellation.

Times are the simulator's, in seconds. What has not ended yet ends at infinity.
"""

import math
from dataclasses import dataclass, field
from typing import Final, Literal, NamedTuple

SHOP: Final = "shop"
MAIL: Final = "mail"
"""The two services. They share a prefix, and the shop calls the mail's task as a remote one."""

FIRST_VERSION: Final = 0
CHANGED_VERSION: Final = 1
"""It renumbers an enum, adds and removes a task, and inserts and removes a parameter."""
TOLERANT_VERSION: Final = 2
"""It can run the calls of both others."""

FLOW: Final = "flow"
"""Stands for the task in the call that starts a flow."""

DAY: Final = 86_400
"""The default `results_ttl` and `dedup_window`."""
SLOTS: Final = 6
DELIVERY_LIMIT: Final = 3
QUEUE_DELIVERY_LIMIT: Final = 6
VISIBILITY_TIMEOUT: Final = 3
DELAY: Final = 2
"""The delay of every call that has one."""
TIME_LIMIT: Final = 2
"""The `max_handling_time` that an operator may give the queue of the task with a key."""

PRIVATE_ARGUMENT: Final = "private-argument"
PRIVATE_RESULT: Final = "private-result"
PRIVATE_ERROR: Final = "private-error"

Fate = Literal["succeeded", "failed", "failed for long", "rejected", "snoozed"]
"""How a task ends by itself. The third is a `Retry` with a long delay, and the last an uncounted one."""
CommandKind = Literal["cancel", "abort", "run_now", "retry"]
FaultKind = Literal["crash", "freeze", "outage", "restore", "gap"]

CLOCK_ERROR_SECONDS: Final = 0.2
SETTLING_SECONDS: Final = 0.5
"""Without a fault, a worker has stored all about a run this long after its end."""
RECOVERY_SECONDS: Final = VISIBILITY_TIMEOUT + 1
"""A fault has its effects until this long after its end."""


class DeclaredTask(NamedTuple):
    """A task's options. A call's *group* is its key, dedup id or `unique` value, whichever the task has."""

    queue: str = "default"
    service: str = SHOP
    versions: tuple[int, ...] = (FIRST_VERSION, CHANGED_VERSION, TOLERANT_VERSION)
    has_key: bool = False
    has_dedup_id: bool = False
    is_unique: bool = False
    expires: int | None = None
    keeps_result: bool = True
    has_on_failure: bool = True
    acks_early: bool = False
    changes_signature: bool = False

    @property
    def may_not_fit(self) -> bool:
        """Whether some version cannot run some call of the task."""
        return self.changes_signature or len(self.versions) <= TOLERANT_VERSION


TASKS: Final = {
    "plain": DeclaredTask(),
    "bare": DeclaredTask(keeps_result=False, has_on_failure=False),
    "export": DeclaredTask(),
    "keyed": DeclaredTask(queue="ledger", has_key=True),
    "once": DeclaredTask(has_dedup_id=True),
    "unique": DeclaredTask(is_unique=True),
    "expiring": DeclaredTask(expires=4),
    "reminder": DeclaredTask(has_dedup_id=True, expires=4),
    "early": DeclaredTask(acks_early=True, has_on_failure=False),
    "added": DeclaredTask(versions=(CHANGED_VERSION, TOLERANT_VERSION)),
    "retired": DeclaredTask(versions=(FIRST_VERSION, TOLERANT_VERSION)),
    "refund": DeclaredTask(changes_signature=True, has_on_failure=False),
    "clean": DeclaredTask(changes_signature=True, has_on_failure=False),
    "letter": DeclaredTask(queue="mail", service=MAIL),
}


class Configuration(NamedTuple):
    """The settings that a seed draws."""

    has_dead_letter_queue: bool
    unknown_task_timeout: int
    has_plain_tasks: bool = False
    """Whether the tasks of `TASKS` are `def` functions, which run on threads. Alarms and ticks are always async."""
    is_encrypted: bool = False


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


def faults_between(history: History, start: float, end: float, worker: str = "") -> list[Fault]:
    """Return the faults that have an effect in this time: on the worker, if one is named."""
    return [
        fault
        for fault in history.faults
        if fault.began <= end
        and start <= fault.ended + RECOVERY_SECONDS
        and (not worker or fault.worker in {None, worker})
    ]


def is_disturbed(history: History, run: RecordedRun) -> bool:
    """Return whether a fault may have kept the worker from storing how the run has ended."""
    faults = faults_between(history, run.began, run.ended + SETTLING_SECONDS, run.worker)
    # The workers after a gap or a restore are new, and have met neither.
    return any(fault.kind not in {"gap", "restore"} or run.began < fault.ended for fault in faults)


def may_be_lost(history: History, run: RecordedRun) -> bool:
    """Return whether the run may have gone on, or even begun, after its worker had lost the message."""
    faults = faults_between(history, run.began, run.ended, run.worker)
    return any(fault.kind in {"freeze", "outage"} for fault in faults)


def has_gap(history: History, start: float, end: float, *, seconds: float) -> bool:
    """Return whether everything has stood still for at least `seconds` in this time."""
    gaps = [fault for fault in faults_between(history, start, end) if fault.kind == "gap"]
    return sum(gap.ended - gap.began for gap in gaps) >= seconds


def has_worker(history: History, call: Call, start: float, end: float) -> bool:
    """Return whether a worker may have had the call's job at some moment of this time."""
    return any(
        worker.service == call.declared.service and worker.began <= end and start <= worker.ended + RECOVERY_SECONDS
        for worker in history.workers
    )


def commands_for(history: History, call: Call) -> list[Command]:
    """Return the commands that can reach the call's job: its own, and those for its flow."""
    tokens = {call.flow, *(each.token for each in history.sharing_job(call))}
    return [command for command in history.commands if command.token in tokens]


def runs_for(history: History, call: Call) -> list[RecordedRun]:
    """Return the runs of the call's job and of its copies. They may have the arguments of another call."""
    tokens = {each.token for each in history.sharing_job(call)}
    return [run for run in history.runs if run.token in tokens]


def is_retried(history: History, call: Call, start: float, end: float) -> bool:
    """A retry that begins at `end` does not count. Otherwise it would excuse the look that has prompted it."""
    return any(
        command.kind == "retry" and command.began < end and start <= command.ended
        for command in commands_for(history, call)
    )


def is_asked_to_stop(history: History, call: Call, by: float) -> bool:
    """A refused `cancel` does not count, because it has changed nothing. An unconfirmed abort stays pending."""
    return any(
        command.is_stop and command.began <= by and (command.is_confirmed or command.kind == "abort")
        for command in commands_for(history, call)
    )


def has_succeeded(history: History, call: Call, by: float) -> bool:
    return any(run.has_succeeded and run.ended <= by for run in runs_for(history, call))


def first_due(history: History, call: Call) -> float:
    """Return the earliest time at which the call's job can be due by itself."""
    return min(each.began + each.delay for each in history.sharing_job(call)) - CLOCK_ERROR_SECONDS


def has_spent_attempts(history: History, call: Call, by: float) -> bool:
    """Return whether the job can be dead by its runs. A fault may have cost it an attempt."""
    runs = [run for run in runs_for(history, call) if run.began <= by]
    raised = [run for run in runs if run.ending not in {"succeeded", "interrupted"}]
    if any(run.ending == "rejected" or run.may_have_acked for run in raised):
        return True
    start = min(each.began for each in history.sharing_job(call))
    failures = sum(run.has_failed or is_disturbed(history, run) for run in runs)
    # A fault can also come between the record of a suspect's start and its task.
    return failures + bool(faults_between(history, start, by)) >= DELIVERY_LIMIT


def may_have_expired(history: History, call: Call, by: float) -> bool:
    expires = call.declared.expires
    return expires is not None and by >= first_due(history, call) + expires


def has_waited_out(history: History, call: Call, by: float) -> bool:
    """Return whether a worker of another version may have had the job after `unknown_task_timeout`."""
    deadline = first_due(history, call) + history.configuration.unknown_task_timeout
    return call.declared.may_not_fit and any(
        worker.service == call.declared.service
        and worker.version != call.version
        and worker.began <= by
        and deadline <= min(by, worker.ended + RECOVERY_SECONDS)
        for worker in history.workers
    )
