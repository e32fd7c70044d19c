"""Annotations with names that exist only for type checkers. Python evaluates them in a signature."""

import raftq
from raftq.jobs import Jobs


def test_a_handler_or_a_task_may_have_unresolved_annotations():
    module = {"__name__": "shop"}
    exec("def handle(message: Missing) -> Missing: return message", module)
    raftq.Worker(module["handle"], "jobs")
    jobs = Jobs()
    with jobs.testing() as recorded:
        job = jobs.task(key="{message}", keep_result=True)(module["handle"]).enqueue(7)
        recorded.drain()
    assert job.result() == 7
