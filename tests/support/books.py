"""Runs the audits on events over a log that a test has in memory, in intervals of any length."""

import pickle
from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

from raftq.accounting.stretches import History
from raftq.log_replay import Replay
from raftq.queue.machine import QueueMachine
from raftq.sim import run as simulator
from raftq.sim.deployment.monitor import ReplicaMonitor
from raftq.spark.audits.lifecycle import EventSummary
from raftq.spark.logs.events import steps_of

BEGINNING = (0, 0, None)
"""A start is an index, its log time and the snapshot there."""


def audited(entries, every, *, start=BEGINNING, group=1, apply=steps_of, hidden=0):
    """The findings and the stretches of intervals of `every` entries. The first `hidden` of them are compacted."""
    joined = EventSummary(group)
    for number, first in enumerate(range(0, len(entries), every)):

        def check(summary, start=start, part=entries[first : first + every]):
            index, log_time, snapshot = start
            replay = Replay(QueueMachine(), index, log_time)
            if snapshot is not None:
                replay.machine.restore(iter(snapshot))
            summary.follow(replay, apply(replay, part))
            summary.end(replay)
            return pickle.loads(pickle.dumps(summary)), replay

        summary, replay = check(EventSummary(group))
        if number >= hidden:
            joined.append(summary, lambda past, check=check: check(past)[0])
        start = (replay.index, replay.log_time, list(replay.machine.snapshot()))
    stretches = joined.conclude()
    return [f"({each.audit}) {each}" for each in joined.tally.findings], stretches


@contextmanager
def recorded_logs() -> Iterator[list]:
    """Record what a simulation commits: for each unbroken log, its cluster, its group, its start and its entries."""
    logs, latest, clusters = [], {}, {}
    first_applied = ReplicaMonitor._first_applied

    def record(monitor, group, entry, replies):
        first_applied(monitor, group, entry, replies)
        if not isinstance(group.machine, QueueMachine):
            return
        key = (clusters.setdefault(monitor, len(clusters)), group.group)
        next_index, entries = latest.get(key, (None, None))
        if entry.index == next_index:
            entries.append(entry)
        elif entry.index == 1:
            logs.append((*key, BEGINNING, entries := [entry]))
        else:  # A restore or a forced recovery has begun another log.
            start = (entry.index, entry.log_time, list(group.machine.snapshot()))
            logs.append((*key, start, entries := []))
        latest[key] = (entry.index + 1, entries)

    with patch.object(ReplicaMonitor, "_first_applied", record):
        yield logs


def audit_logs(logs, every):
    """The findings and the balances of all clusters."""
    found, histories = [], {}
    for cluster, group, start, entries in logs:
        findings, stretches = audited(entries, every, start=start, group=group)
        histories.setdefault(cluster, History()).extend(stretches)
        found += findings
    return found, [each for history in histories.values() for each in history.balances({})]


def audit_simulation(simulate, lengths):
    """Run a simulation. Returns its result, and that of `audit_logs` for each length of the intervals."""
    audits = []
    violations_of = simulator.violations_of

    def audit_afterwards(*arguments):
        violations = violations_of(*arguments)
        # A seed may shrink the state machine's bounds, and its logs replay only while those are in force.
        audits.extend(audit_logs(logs, every) for every in lengths)
        return violations

    with recorded_logs() as logs, patch.object(simulator, "violations_of", audit_afterwards):
        result = simulate()
    return result, audits or [audit_logs(logs, every) for every in lengths]
