"""Typed values meet the workers and clients of release 0.6.0."""

from contextlib import closing
from functools import partial
from uuid import UUID

from compat_processes import SIXTH, run_script
from compat_typed_tasks import Color, Point, application
from support.waiting import until


def test_a_released_worker_runs_only_the_calls_that_it_knew(tree_of, raftq_cluster):
    run_released = partial(run_script, tree_of(SIXTH), "compat_typed_tasks.py", raftq_cluster.url)
    jobs, show = application(raftq_cluster.url)
    order = UUID(int=7)
    with closing(jobs):
        hinted, typed = show.enqueue(Point(1, Color.RED)), show.enqueue(order)
        assert run_released().strip() == hinted.id  # Its own call was a duplicate.
        assert hinted.result(timeout=0) == ["list", [1, "red"]]
        assert typed.status().error.startswith("UnknownTask")

        later = show.enqueue(Point(2, Color.BLUE))
        until(lambda: typed.status().state == "ready")
        jobs.worker(burst=True).run()
        assert typed.result(timeout=0) == ("UUID", order)
        assert later.result(timeout=0)[1].color is Color.BLUE
        expected = [["UUID", str(order)], ["Point", [2, "blue"]]]
        assert run_released(typed.id, later.id).strip() == str(expected)
