"""Goal: a job has one state, and it differs from what release 0.8.0 showed only by the listed corrections.

Method: the readers of both releases get every status together with every short sequence of records.
"""

import asyncio
from collections.abc import Callable
from typing import NamedTuple

import pytest
from compat_job_states import Outcome, Readers, django_cases, job_cases
from compat_processes import EIGHTH, load_client

NOW = Readers("raftq")
_ENDED_IN_QUEUE = ("forwarded", "purged_dead")


class Difference(NamedTuple):
    status: tuple
    records: tuple
    old: tuple
    new: tuple

    @property
    def own(self):
        return [each for each in self.records if getattr(each, "of", "job") == "job"]

    @property
    def last(self):
        """The record of the last delivery's end, or else of its start."""

        def progress(record):
            return record.delivery_count, getattr(record, "status", "") != "RUNNING"

        return max(reversed(self.own), key=progress, default=None)

    @property
    def is_acked_early(self):
        count = self.last.delivery_count
        return any(each.is_acked_early for each in self.own if each.delivery_count == count)

    @property
    def has_left_queue(self):
        return self.status.state in {"acked", "unknown"} or self.status.reason in _ENDED_IN_QUEUE


class Correction(NamedTuple):
    text: str
    readers: set[str]
    explains: Callable[[Difference], bool]


def _failed_after_ack(case):
    if case.status.state != "acked" or case.last is None or case.last.state != "dead":
        return False
    error = f"job dead {case.last.delivery_count}"
    return case.new in [("dead", "rejected"), ("dead", error), ("fails", "rejected")]


def _copy_succeeded(case):
    successes = [("acked", ""), ("value", "copy acked 1"), ("succeeded", "copy acked 1")]
    has_copy = Outcome("copy", "acked", 1) in case.records
    has_succeeded = case.status.state != "dead" and case.last and case.last.state == "acked"
    return has_copy and case.has_left_queue and not has_succeeded and case.new in successes


def _stale_error(case):
    has_failed = (case.last and case.last[1] == "dead") or (case.last[0] in {"READY", "FAILED"})
    return not has_failed and case.new == (case.old[0], None)


def _django_acked_early(case):
    states = {"RUNNING": "running", "READY": "dead", "FAILED": "dead"}
    is_decided_by_record = case.status.state in {"acked", "unknown"} and case.is_acked_early
    return is_decided_by_record and case.new[0] == states.get(case.last.status)


def _django_forgotten(case):
    has_succeeded = any(each.status == "SUCCESSFUL" for each in case.own)
    is_running = case.last.status == "RUNNING"
    expected = "succeeded" if has_succeeded else "unknown" if is_running else None
    return case.status.state == "unknown" and case.new[0] == expected


def _django_waits(case):
    return case.status.state in {"ready", "delayed"} and case.new[0] == "READY"


def _django_lost_ack(case):
    by_queue = {"in_flight": "READY", "dead": "FAILED", "discarded": "FAILED"}
    was_acked = any(each.is_acked_early for each in case.own)
    return was_acked and case.new[0] == by_queue.get(case.status.state)


def _django_no_retry(case):
    is_ended = case.status.state in {"acked", "unknown"} and case.is_acked_early
    return is_ended and (case.old[0], case.new[0]) == ("READY", "FAILED")


def _django_merged_ack(case):
    reported = "FAILED" if case.last.status == "READY" else case.last.status
    is_by_record = case.status.state in {"acked", "unknown", "in_flight"}
    has_earlier_success = any(each.status == "SUCCESSFUL" for each in case.own)
    has_lost_value = has_earlier_success and case.new[:2] == (case.old[0], None)
    return case.is_acked_early and (case.new[0] == reported if is_by_record else has_lost_value)


CORRECTIONS = [
    Correction(
        "A job that has failed after an early ack is dead, with its own error and reason.",
        {"status", "tool", "flow"},
        _failed_after_ack,
    ),
    Correction(
        "The success of a copy counts for every job that has left its queue without one.",
        {"status", "result", "tool"},
        _copy_succeeded,
    ),
    Correction(
        "The tools show no traceback of an earlier attempt than the last.", {"tool", "tool on Django"}, _stale_error
    ),
    Correction(
        "The tools follow the record of a Django task that is acknowledged early.",
        {"tool on Django"},
        _django_acked_early,
    ),
    Correction(
        "The tools show a forgotten Django task as Django does: by its success, or else its last attempt.",
        {"tool on Django"},
        _django_forgotten,
    ),
    Correction(
        "A Django task that waits in its queue is READY, whatever was reported before a restore.",
        {"django"},
        _django_waits,
    ),
    Correction(
        "A Django task whose early ack has not reached the queue has the queue's state.", {"django"}, _django_lost_ack
    ),
    Correction(
        "A Django task that is acknowledged early is not READY for another attempt, but FAILED.",
        {"django"},
        _django_no_retry,
    ),
    Correction(
        "Django follows a last attempt that is acknowledged early, whatever else was stored and when.",
        {"django"},
        _django_merged_ack,
    ),
]


@pytest.fixture(scope="module")
def released(tree_of, tmp_path_factory):
    package = "raftq_with_four_readers"
    with pytest.MonkeyPatch.context() as monkeypatch:
        load_client(tree_of(EIGHTH), package, tmp_path_factory.mktemp("package"), monkeypatch)
        yield Readers(package)


def answers(reader, cases):
    async def ask():
        return [await reader(*case) for case in cases]

    return asyncio.run(ask())


@pytest.mark.parametrize("reader", ["status", "result", "flow", "tool", "tool on Django", "django"])
def test_each_difference_from_the_release_is_a_listed_correction(released, reader):
    cases = django_cases() if "django" in reader.lower() else job_cases()
    method = reader.split()[0]
    old, new = (answers(getattr(each, method), cases) for each in (released, NOW))
    differences = [
        Difference(*case, before, after) for case, before, after in zip(cases, old, new, strict=True) if before != after
    ]
    listed = [each for each in CORRECTIONS if reader in each.readers]
    assert [case for case in differences if not any(c.explains(case) for c in listed)][:3] == []
    assert [each.text for each in listed if not any(map(each.explains, differences))] == []


def test_a_job_its_flow_and_the_tools_agree():
    # Without a message or a record of its own, an id finds nothing, also in `Jobs.get`: it may be a wrong one.
    cases = [
        (status, records)
        for status, records in job_cases()
        if status.state != "unknown" or not records or any(each.of == "job" for each in records)
    ]
    readers = (NOW.status, NOW.result, NOW.flow, NOW.tool)
    seen = set()
    for status, result, flow, tool in zip(*(answers(each, cases) for each in readers), strict=True):
        seen.add((tool[0], status[0], result[0], flow[0]))
        if result[0] == "value":
            assert result[1] == flow[1] == tool[1]
        elif tool[0] == "dead" and tool[1]:
            assert result[1] == tool[1]
    assert seen == {
        ("scheduled", "delayed", "Timeout", "waits"),
        ("ready", "ready", "Timeout", "waits"),
        ("retrying", "delayed", "Timeout", "waits"),
        ("retrying", "ready", "Timeout", "waits"),
        ("running", "in_flight", "Timeout", "waits"),
        ("succeeded", "acked", "value", "goes on"),
        ("succeeded", "acked", "JobNotFound", "goes on"),  # Its value is not stored.
        ("dead", "dead", "JobFailed", "fails"),
        ("cancelled", "discarded", "JobFailed", "fails"),
        ("discarded", "discarded", "JobFailed", "fails"),
        ("unknown", "unknown", "JobNotFound", "fails"),
    }


def test_django_and_the_tools_agree():
    cases = django_cases()
    pairs = zip(answers(NOW.tool, cases), answers(NOW.django, cases), strict=True)
    assert {(tool[0], django[0]) for tool, django in pairs} == {
        *((state, "READY") for state in ("scheduled", "ready", "retrying")),
        # What the worker has reported of the present delivery, which it stores before it settles.
        *(("running", status) for status in ("READY", "RUNNING", "SUCCESSFUL", "FAILED")),
        ("succeeded", "SUCCESSFUL"),
        *((state, "FAILED") for state in ("dead", "cancelled", "discarded")),
        *(("unknown", status) for status in ("READY", "RUNNING")),
    }
