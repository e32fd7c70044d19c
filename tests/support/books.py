"""Runs the audits on events over a log that a test has in memory, in intervals of any length."""

import pickle
from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

from raftq.base.batch import PUBLISH, read_stamp
from raftq.broker.queue.machine import QueueMachine
from raftq.log.log_replay import AppliedCommand, Replay
from raftq.log.machine import Applied
from raftq.log.raft.entry import COMMANDS, commands
from raftq.past.accounting.stretches import History
from raftq.sim import simulation as simulator
from raftq.sim.deployment.replica_monitor import ReplicaMonitor
from raftq.spark.audits.lifecycle import EventSummary, check_batches
from raftq.spark.logs.event_scan import steps_of

BEGINNING = (0, 0, None)
"""A start is an index, its log time and the snapshot there."""


def _batches(entries, apply):
    if apply is steps_of:
        published = [command for entry in entries if entry.kind == COMMANDS for command in commands(entry)]
    else:
        published = [(header, body) for entry in entries for _, header, body in entry]
    return [(read_stamp(header), body) for header, body in published if body and header[0] == PUBLISH]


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
    if joined.accounts.verdicts:
        joined.tally.merge(check_batches(group, joined.accounts.verdicts, _batches(entries, apply))[0])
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


def apply_commands(replay, entries):
    """Apply entries that are lists of (meta, header, body). A new leader's is (meta, gap, None)."""
    for meta, header, body in (command for entry in entries for command in entry):
        if body is None:
            replay.machine.leader_changed(meta, header)
            yield AppliedCommand(meta, b"", b"", Applied(None), gap=header)
        else:
            yield AppliedCommand(meta, header, body, replay.machine.apply(meta, header, body))
        replay.index, replay.log_time = meta.index, meta.log_time


@contextmanager
def recorded_states() -> Iterator[list]:
    """Record the start and the entries of every state that a queue state machine has, for `apply_commands`.

    Unlike `recorded_logs`, it sees restored, promoted and recovered clusters, but it has each replica's copy.
    """
    logs, entries_by_state = [], {}
    apply_all, leader_changed = QueueMachine.apply_all, QueueMachine.leader_changed

    def record(machine, meta, entry):
        if machine._state not in entries_by_state:
            entries_by_state[machine._state] = []
            start = (meta.index - 1, meta.log_time, list(machine.snapshot()))
            logs.append((start, entries_by_state[machine._state]))
        entries_by_state[machine._state].append(entry)

    def record_commands(machine, meta, commands):
        numbered = enumerate(commands)
        record(machine, meta, [(meta._replace(position=n), *command) for n, command in numbered])
        return apply_all(machine, meta, commands)

    def record_leader(machine, meta, gap):
        record(machine, meta, [(meta, gap, None)])
        leader_changed(machine, meta, gap)

    with patch.multiple(QueueMachine, apply_all=record_commands, leader_changed=record_leader):
        yield logs
