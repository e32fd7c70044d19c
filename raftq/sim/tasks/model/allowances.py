"""The documented caveats of the task layer, each a named allowance with its place in the manual.

A *caveat* is a documented case in which raftq has accepted a call from an application with all its grants and keys,
and yet a run is missing, extra or held up, or a value, state, result or progress is missing or misleading.
A refusal, a cost and delivery at least once are none. A case that follows from an option is one. A case counts once,
however many pages name it, and each item of a list of cases counts.

A rule names the allowance through which it excuses a broken promise, and a run counts each use. No rule names the
others: the workload lacks their cases, or the model makes no demand there.

A `Verdict` collects the violations, and counts what the model has checked and allowed.
"""

from collections import Counter
from enum import Enum, unique
from typing import Final

_GUARANTEES: Final = "GUARANTEES.md"
_TASKS: Final = "reference/tasks.md"
_FLOWS: Final = "reference/flows.md"
_ABORTS: Final = "reference/aborts.md"
_JOB_VIEWS: Final = "reference/job-views.md"
_WORKERS: Final = "reference/workers.md"
_FAILURES_GUIDE: Final = "guide/tasks/failures.md"
_ABORTING_GUIDE: Final = "guide/tasks/aborting.md"
_CANCELLING_GUIDE: Final = "guide/tasks/cancelling.md"


@unique
class Allowance(Enum):
    """A caveat. Its value is a page below `docs`, and some words of the sentence that states it."""

    def __init__(self, page: str, words: str) -> None:
        self.page = page
        self.words = words

    # Attempts.
    FIRST_CRASH_IS_NO_ATTEMPT = _TASKS, "a limit of 1 does not mean at most once"
    OWN_LIMIT_READS_AS_REJECTED = _TASKS, "is dead with the reason `rejected`"
    LOST_ATTEMPT_RUNS_ON = _GUARANTEES, "may still be running"
    SUSPECT_HOLDS_SLOTS = _WORKERS, "starts nothing else"
    SUSPECT_TAKES_BLAME = _WORKERS, "another job's crash can then count against a long suspect"
    SUSPECT_WAITS_FOR_SUSPECT = _WORKERS, "other suspects that have failed still wait"
    WAITING_SUSPECT_IS_DELAYED = _WORKERS, "with a delay of up to five minutes"
    MIRROR_IGNORES_RUN_NOW = _TASKS, "keep a scheduled job's original time"

    # Dedup ids and unique jobs.
    REPLACEMENT_KEEPS_OLD_WINDOW = _TASKS, "from the first call that has used it"
    CANCEL_TAKES_ABSORBED_CALLS = _TASKS, "also cancels the calls that it has absorbed"
    ABSORPTION_PASSES_UNKNOWN_KEY = _TASKS, "It can miss other tasks"
    EXTRA_JOB_BEYOND_TOKENS = _TASKS, "the latest 16 tokens"
    EXTRA_JOB_IF_PREFETCHED = _TASKS, "is prefetched by a worker"
    EXTRA_JOB_IF_POSTPONED = _TASKS, "- waits for a newer worker"
    EXTRA_JOB_IF_UNFIT = _TASKS, "no longer fits the task's parameters"
    EXTRA_JOB_IF_CLASS_CHANGED = _TASKS, "has an argument whose class has changed"
    EXTRA_JOB_IF_OLD = _TASKS, "is older than `results_ttl`"
    EXTRA_JOB_IF_OFTEN_DELIVERED = _TASKS, "has had more deliveries than"
    EXTRA_JOB_IF_RUN_EARLY = _TASKS, "no longer absorbs calls with its `deliver_at`"

    # Deploys.
    UNFIT_JOB_FAILS_IN_THE_END = _TASKS, "Then it fails like any other"
    UNNAMED_ARGUMENTS_GO_BY_POSITION = _TASKS, "its arguments go by position"
    ID_FUNCTION_HIDES_NUMBER = _TASKS, "cannot see into the text that a function returns"
    CHANGED_VALIDATOR_FAILS_JOB = _TASKS, "After a changed validator, it fails"
    DIGEST_IS_UNREADABLE = _TASKS, "A reader whose classes have changed then cannot read it"
    LARGE_CALL_READ_BY_POSITION = _TASKS, "reads it by values and positions"
    FOREIGN_CALL_READ_BY_VALUE = _TASKS, "do not renumber an enum that it uses"
    RESULT_LOSES_FIELD = _TASKS, "may lose a field that the reader lacks"
    RESULT_IS_UNREADABLE = _TASKS, "`unreadable_result`"

    # States and results.
    RESULT_IS_UNSTORABLE = _TASKS, "`unstorable_result`"
    FULL_DISK_FORGETS_JOB = _TASKS, "It forgets sooner if the disk fills up"
    EARLY_ACK_HAS_NO_OUTCOME = _TASKS, "acknowledges a job before its task has ended"
    JOBS_PAGE_COUNTS_FAILURE = _JOB_VIEWS, "counted by their acks alone"
    FORWARDING_LOSES_ERROR = _TASKS, "only `keep_result` preserves its error"
    OLD_JOB_MISSES_COPY = _TASKS, "stays dead unless the copy has succeeded"

    # on_failure.
    SUCCESS_AFTER_ON_FAILURE = _FAILURES_GUIDE, "and may even succeed"
    UNKNOWN_TASK_HAS_NO_ON_FAILURE = _TASKS, "does not know its `on_failure` either"
    VANISHED_LETTER_HAS_NO_ON_FAILURE = _TASKS, "is gone before a worker has looked"
    ON_FAILURE_DROPPED_BY_OPTIONS = _TASKS, "can drop a call"
    ON_FAILURE_LACKS_FAILURE = _TASKS, "if the arguments leave no space"
    UNSENT_ON_FAILURE_BLOCKS_KEY = _TASKS, "stays in flight and blocks its key"

    # Cancellations and aborts.
    PREFETCHED_JOB_IS_NOT_CANCELLED = _CANCELLING_GUIDE, "is not cancelled, even if it is only"
    SUCCESS_BEATS_ABORT = _ABORTING_GUIDE, "returns before the abort reaches it"
    PLAIN_TASK_IGNORES_ABORT = _ABORTING_GUIDE, "If it never reports, it runs to its end"
    FAILURE_BEATS_ABORT = _ABORTS, "fails for good in that time"
    ABORTED_JOB_IS_DEAD = _ABORTS, "An aborted job is dead at first"
    OTHER_SUBSCRIPTION_PREVENTS_CANCEL = _ABORTS, "another subscription has received"
    THREAD_OUTLASTS_ABORT = _ABORTS, "does not stop a thread"
    ABORT_STAYS_IN_ITS_CLUSTER = _ABORTS, "repeat an abort that was still pending"
    RECORD_LAPSES = _ABORTS, "it lapses only if"

    # Progress.
    CRASH_LOSES_REPORTS = _GUARANTEES, "A crash loses the reports"
    ATTEMPTS_OVERLAP = _ABORTS, "its attempt runs on until it has reconnected"
    LAST_REPORT_HOLDS_KEY = _ABORTS, "is settled only after its last report is stored"
    MANY_LAST_REPORTS_HOLD_SLOTS = _ABORTS, "they keep their slots"
    FORK_LOSES_REPORTS = _ABORTS, "has forked are not stored"
    PROGRESS_BLOCKS_LOOP = _ABORTS, "blocks the other async tasks"

    # Flows.
    CALLS_IN_DOUBT = _FLOWS, '"may have been sent"'
    SUCCESS_FORGOTTEN = _FLOWS, "If none runs for most of `results_ttl`"
    SUCCESS_NEVER_COPIED = _FLOWS, "Any worker that takes flows copies it"
    EARLY_ACK_KILLS_FLOW = _FLOWS, "without an outcome, the flow is dead"
    UNDECLARED_MEMBER_PASSES_AT_ACK = _FLOWS, "goes on unless a failure is stored by then"
    RETURNED_MEMBER_IS_NOT_AWAITED = _FLOWS, "It does not wait for one that returns"
    UNSENDABLE_FLOW_PAUSES = _FLOWS, "pauses for up to two minutes"
    FLOW_ON_FAILURE_UNSENT = _FLOWS, "If it cannot be sent, the flow's error says so"
    FLOW_ON_FAILURE_TWICE = _FLOWS, "It can be enqueued twice"
    STEP_STARTS_DESPITE_ABORT = _GUARANTEES, "its jobs may start before they are aborted"
    ABORTED_FLOW_SUCCEEDS = _FLOWS, "it may succeed"
    ABORT_IN_DOUBT_NEEDS_WORKER = _FLOWS, "A worker then cancels the flow once that queue has space"
    PLAIN_REDRIVE_DIES_AGAIN = _FLOWS, "is enough once all its failed members are redriven"
    PURGE_LEAVES_MEMBERS = _FLOWS, "the members that are sent go on"
    DELETED_JOURNAL_RESTARTS_FLOW = _FLOWS, "A flow whose journal is deleted begins again"


class Verdict:
    """Has the first violation of each rule. The counts show a rule that no seed reaches."""

    def __init__(self) -> None:
        self.violations: dict[str, str] = {}
        self.counters = Counter[str]()

    def require(self, rule: str, holds: object, *subjects: object) -> None:
        self.counters[f"checked {rule}"] += 1
        if not holds:
            self.violations.setdefault(rule, f"{rule}: {'; '.join(map(str, subjects))}")

    def allows(self, allowance: Allowance, applies: object) -> bool:
        """Return whether the caveat applies. Ask only once the promise itself is broken, because this counts."""
        if applies:
            self.counters[f"allowed {allowance.name.lower()}"] += 1
        return bool(applies)
