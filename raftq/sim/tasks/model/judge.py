"""Applies all rules of the model to the history of a finished run."""

from raftq.sim.tasks.model.attempts import check_attempts
from raftq.sim.tasks.model.flows import check_flows
from raftq.sim.tasks.model.history import History
from raftq.sim.tasks.model.progress import check_progress
from raftq.sim.tasks.model.schedules import check_schedules
from raftq.sim.tasks.model.secrets import check_secrets
from raftq.sim.tasks.model.sharing import check_sharing
from raftq.sim.tasks.model.stops import check_stops
from raftq.sim.tasks.model.verdict import Verdict
from raftq.sim.tasks.model.views import check_views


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
