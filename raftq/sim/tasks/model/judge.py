"""Applies all rules of the model to the history of a finished run.

The rule for encryption is here too: no node stores a job's argument, result or error in the clear.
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
