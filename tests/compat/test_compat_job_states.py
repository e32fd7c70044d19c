"""Goal: a job has one state. Method: all its readers get every status with every short sequence of records."""

import asyncio

from compat_job_states import Readers, django_cases, job_cases

NOW = Readers()


def answers(reader, cases):
    async def ask():
        return [await reader(*case) for case in cases]

    return asyncio.run(ask())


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
