"""Dedup ids and unique jobs meet the senders and workers of release 0.7.0."""

import json
import time
from contextlib import closing
from functools import partial

from compat_processes import SEVENTH, run_script
from compat_unique_tasks import Application


def test_two_releases_share_the_jobs_that_suit_their_calls(tree_of, raftq_cluster):
    run_released = partial(run_script, tree_of(SEVENTH), "compat_unique_tasks.py", raftq_cluster.url)
    app = Application(raftq_cluster.url)
    with closing(app.jobs):
        new_ids = app.enqueue_all("ada")
        repeated_ids, old_ids = json.loads(run_released("ada", "bob"))
        assert repeated_ids == new_ids
        assert app.enqueue_all("bob") == old_ids

        next_week = app.sync.using(delay="7d").enqueue("bob later")
        now = app.sync.enqueue("bob later")
        urgent = app.total.using(priority=90).enqueue("bob")
        planned = app.sync.using(deliver_at=time.time() + 3600).enqueue("bob")
        assert {next_week.id, now.id, urgent.id, planned.id}.isdisjoint(old_ids)

        run_released()
        for job_id in *new_ids[:3], *old_ids[:3], now.id, urgent.id:
            assert app.jobs.get(job_id).status().state == "acked"
        assert planned.status().state == "delayed"
