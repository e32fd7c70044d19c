"""What the notes of several workers say about a schedule."""

import pytest

from raftq.jobs.calls.notes import ScheduleNote, StoredNote, WorkerNote
from raftq.jobs.calls.schedules import noted_schedules

NOW = 1_000


def worker(started, written, every=None, *, queue="q", has_stopped=False):
    schedules = [ScheduleNote(name="s", queue=queue, task="t", every=every)] if every else []
    note = WorkerNote(
        worker=str(started),
        uptime_seconds=written - started,
        queues=[queue],
        schedules=schedules,
        has_stopped=has_stopped,
    )
    return StoredNote(note, written)


CASES = {
    "killed": ([worker(0, 500, 1)], [(1, "no worker")]),
    "one of two has stopped": ([worker(0, 990, 1), worker(5, 995, 1, has_stopped=True)], [(1, "active")]),
    "changed in a rolling deploy": ([worker(0, 999, 1), worker(900, 960, 2)], [(2, "active")]),
    "canary withdrawn": ([worker(0, 990, 1), worker(900, 995, 2, has_stopped=True)], [(1, "active")]),
    "removed after a kill": ([worker(0, 990, 1), worker(995, 995)], [(1, "removed")]),
    "an old worker still sends it": ([worker(0, 990, 1), worker(900, 900)], [(1, "active")]),
    "that one has stopped": ([worker(0, 990, 1, has_stopped=True), worker(900, 900)], [(1, "removed")]),
    "rolled back": ([worker(0, 100, 1), worker(200, 200), worker(300, 990, 1)], [(1, "active")]),
    "moved": ([worker(0, 100, 1), worker(200, 990, 1, queue="r")], [(1, "removed"), (1, "active")]),
    "another application": ([worker(0, 990, 1), worker(995, 995, queue="r")], [(1, "active")]),
}


@pytest.mark.parametrize(("notes", "expected"), CASES.values(), ids=CASES)
def test_the_state_of_a_schedule(notes, expected):
    for ordered in (notes, notes[::-1]):
        assert [(each.note.every, each.state) for each in noted_schedules(ordered, NOW)] == expected
