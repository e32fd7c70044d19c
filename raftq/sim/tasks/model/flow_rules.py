"""The model's rules for flows: the order of their steps, their endings, their `on_failure`, and aborts."""

import itertools
import math

from raftq.sim.tasks.model import task_history
from raftq.sim.tasks.model.allowances import Allowance, Verdict
from raftq.sim.tasks.model.job_rules import LEARNING_SECONDS, check_stopped, may_be_dead
from raftq.sim.tasks.model.task_history import DAY, Call, Command, History, Look


def check_flows(history: History, verdict: Verdict) -> None:
    for flow in history.calls.values():
        if not flow.is_flow:
            continue
        _check_steps(history, verdict, flow)
        _check_alarms(history, verdict, flow)
        for member in history.members(flow):
            _check_sent_once(history, verdict, member)
        for command in history.commands:
            if command.token == flow.token and command.is_stop:
                _check_stop(history, verdict, command)
        looks = [look for look in history.looks if look.token == flow.token]
        for look in looks:
            _check_outcome(history, verdict, look)
        if looks and looks[-1].is_last:
            verdict.require("a retry mends a flow", looks[-1].outcome != "failed", looks[-1])


def _check_steps(history: History, verdict: Verdict, flow: Call) -> None:
    for before, step in itertools.pairwise([(), *flow.steps]):
        for run in (run for token in step for run in history.runs_of(token)):
            results = [
                [each.result for each in history.runs_of(token) if each.has_succeeded and each.ended <= run.began]
                for token in before
            ]
            verdict.require("a step follows the last one's success", all(results), flow, run)
            if run.previous is not None and all(results):
                is_right = len(run.previous) == len(results) and all(
                    result in possible for result, possible in zip(run.previous, results, strict=True)
                )
                verdict.require("previous has the last step's results", is_right, run, run.previous)


def _check_sent_once(history: History, verdict: Verdict, member: Call) -> None:
    first_runs = {run.job_id: run for run in reversed(history.runs_of(member.token))}
    for earlier, later in itertools.pairwise(sorted(first_runs.values(), key=lambda run: run.number)):
        is_retried = task_history.is_retried(history, member, member.began, later.began)
        verdict.require("a member is enqueued once", is_retried, earlier, later)


def _check_stop(history: History, verdict: Verdict, command: Command) -> None:
    flow = history.calls[command.token]
    if command.is_confirmed:
        runs = [
            run
            for member in history.members(flow)
            for run in history.runs_of(member.token)
            if not task_history.is_retried(history, member, command.began, run.began)
        ]
        check_stopped(history, verdict, command, runs)
    if command.kind == "abort":
        _check_later_steps(history, verdict, command)
        _check_present_step(history, verdict, command)


def _check_present_step(history: History, verdict: Verdict, command: Command) -> None:
    """The members of a flow that cannot be dead stop soon, also those that are being sent."""
    flow = history.calls[command.token]
    deadline = command.ended + 2 * LEARNING_SECONDS
    may_be_dead = _may_have_died(history, Verdict(), flow, command.ended)
    if may_be_dead or task_history.faults_between(history, command.began, deadline):
        return
    for member in history.members(flow):
        for run in history.runs_of(member.token):
            is_wanted = task_history.is_retried(history, member, command.began, run.began)
            if run.ended <= command.began or is_wanted:
                continue
            is_brief = run.ended <= deadline
            if run.began > command.ended:
                is_brief = verdict.allows(Allowance.STEP_STARTS_DESPITE_ABORT, is_brief)
            verdict.require("an aborted flow's members stop", is_brief, command, run)


def _check_later_steps(history: History, verdict: Verdict, command: Command) -> None:
    flow = history.calls[command.token]
    for before, step in itertools.pairwise(flow.steps):
        if all(task_history.has_succeeded(history, history.calls[token], command.ended) for token in before):
            continue
        # An abort does nothing to a dead flow, so a retry may continue that.
        runs = [
            run
            for token in step
            for run in history.runs_of(token)
            if not task_history.is_retried(history, flow, command.began, run.began)
        ]
        verdict.require("no step begins after an abort", not runs, command, *runs)


def _check_outcome(history: History, verdict: Verdict, look: Look) -> None:
    flow = history.calls[look.token]
    members = history.members(flow)
    is_done = all(task_history.has_succeeded(history, member, look.ended) for member in members)
    if look.outcome == "succeeded":
        verdict.require("a flow succeeds after its members", is_done, look)
        results = [run.result for run in history.runs_of(members[-1].token) if run.has_succeeded]
        verdict.require("a flow has its last call's result", look.result in results, look, look.result)
    elif look.outcome == "failed":
        verdict.require("a flow's death has a cause", _may_have_died(history, verdict, flow, look.ended), look)
    elif look.outcome == "forgotten":
        has_ended = is_done or task_history.is_asked_to_stop(history, flow, look.ended)
        verdict.require("a job is remembered", has_ended and look.ended - flow.began >= DAY, flow, look)


def _sent_members(history: History, flow: Call, by: float) -> list[Call]:
    """Return the members of the steps that may have been sent by then."""
    sent: list[Call] = []
    for step in flow.steps:
        if all(task_history.has_succeeded(history, member, by) for member in sent):
            sent += [history.calls[token] for token in step]
    return sent


def _may_have_died(history: History, verdict: Verdict, flow: Call, by: float) -> bool:
    members = history.members(flow)
    tokens = {member.token for member in members}
    is_member_stopped = any(
        command.is_stop and command.token in tokens and command.began <= by for command in history.commands
    )
    # A member is sent no earlier than its flow, so its deadlines are no earlier than the model takes them to be.
    sent = _sent_members(history, flow, by)
    if is_member_stopped or any(may_be_dead(history, verdict, member, by) for member in sent):
        return True
    has_success = any(task_history.has_succeeded(history, member, by - DAY) for member in members)
    has_crash = any(
        fault.kind in {"crash", "restore"} for fault in task_history.faults_between(history, flow.began, by)
    )
    return verdict.allows(Allowance.SUCCESS_FORGOTTEN, has_success) or verdict.allows(
        Allowance.CALLS_IN_DOUBT, has_crash and task_history.has_gap(history, flow.began, by, seconds=DAY / 2)
    )


def _check_alarms(history: History, verdict: Verdict, flow: Call) -> None:
    alarms = [alarm for alarm in history.alarms if alarm.token == flow.token]
    for alarm in alarms:
        is_dead = alarm.job_id == flow.job_id and _may_have_died(history, verdict, flow, alarm.at)
        verdict.require("a flow's on_failure needs a failure", is_dead, flow, alarm)
    deaths = sum(
        command.kind == "retry" and command.is_confirmed and command.token == flow.token for command in history.commands
    )
    sends = len({alarm.own_job_id for alarm in alarms})
    is_repeated = sends > deaths and not verdict.allows(
        Allowance.FLOW_ON_FAILURE_TWICE, task_history.has_gap(history, flow.began, math.inf, seconds=DAY)
    )
    if sends:
        verdict.require("a flow's on_failure is sent once", not is_repeated, flow, f"{deaths} deaths", *alarms)
    if deaths:
        verdict.require("a dead flow has its on_failure", len(alarms) >= deaths, flow, f"{deaths} deaths", *alarms)
