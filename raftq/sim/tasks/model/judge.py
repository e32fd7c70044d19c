"""Applies all rules of the model to the history of a finished run.

The rule for encryption is here too: no node stores a job's argument, result or error in the clear.

It reports the first violation of each rule:

- Runs: A task gets its call's values, and starts neither early nor late beside a free slot, nor without its
  transaction's commit. Only a fault or a retry repeats a success or exceeds the attempts. Every job ends.
- Keys and ids: A key's jobs and attempts run in turn, and no fault lets two overlap in one worker. A dedup id has one
  job until it lapses, or that job is cancelled or expires. A `unique` call is followed by a run, and a waiting job
  absorbs it.
- States: `Job.result` and the tools agree, and so does `Job.status` once the job has ended. A success is final and
  has its task's result. A death has a cause, an error and its `on_failure`. An id finds no other job.
- Stops: A waiting job can be cancelled. Nothing runs after a confirmed stop, and a pending abort stands, also after a
  crash.
- Progress: A run resumes at the last report, also in a copy. A superseded run stops, and overwrites nothing.
- Schedules: A tick has one job, also while a deploy moves its schedule to another queue. A new schedule runs no
  earlier tick, and a starting worker runs the latest missed one.
- Secrets: With encryption, no file of a node has a job's argument, result or error in the clear.
- Flows: Steps run in order, with the previous results, and each member is enqueued once. A death has a cause and one
  `on_failure`, and a retry mends it. No step begins after an abort.
"""

from typing import Final

from raftq.sim.tasks.model.allowances import Verdict
from raftq.sim.tasks.model.flow_rules import check_flows
from raftq.sim.tasks.model.job_rules import check_attempts, check_progress, check_sharing, check_stops, check_views
from raftq.sim.tasks.model.schedule_rules import check_schedules
from raftq.sim.tasks.model.task_history import PRIVATE_ARGUMENT, PRIVATE_ERROR, PRIVATE_RESULT, History

_SECRETS: Final = (PRIVATE_ARGUMENT, PRIVATE_RESULT, PRIVATE_ERROR)


def secrets_in(stored: bytes) -> set[str]:
    return {secret for secret in _SECRETS if secret.encode() in stored}


def check_secrets(history: History, verdict: Verdict) -> None:
    if history.configuration.is_encrypted:
        verdict.require("secrets are encrypted", not history.stored_secrets, *sorted(history.stored_secrets))
    else:
        # These counts show that the search would find each secret.
        verdict.counters.update(f"found {secret}" for secret in history.stored_secrets)


def judge(history: History) -> Verdict:
    verdict = Verdict()
    for check in (
        check_attempts,
        check_stops,
        check_progress,
        check_sharing,
        check_views,
        check_flows,
        check_schedules,
        check_secrets,
    ):
        check(history, verdict)
    has_success = any(look.outcome == "succeeded" for look in history.looks)
    verdict.require("something happens", has_success, "no job was seen to succeed")
    return verdict
