"""`python -m bench.incidents.play`: a short play, and the sums of the workers' notes."""

import asyncio
import json

import pytest

from bench.incidents import notes
from bench.incidents.catalog import INCIDENTS
from bench.incidents.neighbours import Neighbours
from bench.incidents.play import play
from raftq.archive.source import Archive
from raftq.past.lives import history


@pytest.mark.cluster
@pytest.mark.soak
def test_a_short_play_leaves_an_archive_and_the_truth(tmp_path):
    recording = tmp_path / "recording"
    asyncio.run(play("wikimedia", recording, scale=0.04))

    truth = json.loads((recording / "truth.json").read_text())
    assert truth["began_at"] < truth["incident_at"] < truth["repaired_at"] < truth["ended_at"]
    assert truth["affected"] == ["wiki/default"]
    assert "mail/default" in truth["healthy"]
    # The traffic is seeded, so even so short a fault meets a job, on any machine.
    harmed = truth["tasks"]["wiki/default"]["mass_message"]["all"]
    assert harmed["sent"] >= harmed["never_started"] > 0
    left = truth["left"]["wiki/default"]
    assert left["ready"] + left["in_flight"] + left["delayed"] >= harmed["never_started"]
    assert asyncio.run(history(Archive(str(recording / "archive")), "wiki", 0))


def test_a_wait_ends_at_the_first_start_or_with_the_play():
    sends = [{"number": number, "time": 0.0, "held_seconds": 0.0} for number in (1, 2, 3)]
    failure = {"event": "failure", "error": "OSError", "customer": "ada"}
    attempts = [
        {"number": 1, "time": 1.0, "event": "start"},
        {"number": 1, "time": 2.0, **failure},
        {"number": 2, "time": 7.0, "event": "start"},
        {"number": 1, "time": 9.0, "event": "start"},
        {"number": 1, "time": 10.0, "event": "success"},
    ]
    sums = notes.sum_jobs(sends, attempts, slo=5.0, ended_at=20.0)
    assert (sums["starts"], sums["successes"], sums["unfinished_attempts"]) == (3, 1, 1)
    assert (sums["never_started"], sums["never_succeeded"]) == (1, 2)
    assert (sums["waited_beyond_slo"], sums["longest_wait_seconds"]) == (2, 20.0)
    assert sums["errors"] == {"OSError": 1}


@pytest.mark.parametrize("incident", INCIDENTS.values(), ids=list(INCIDENTS))
def test_every_subscription_has_workers_and_no_name_is_shared_with_a_neighbour(incident):
    tasks = incident.tasks + Neighbours.tasks
    pools = incident.pools + Neighbours.pools
    assert len({task.name for task in tasks}) == len(tasks)
    assert len({pool.name for pool in pools}) == len(pools)
    served = {(queue.name, pool.subscription) for pool in pools for queue in pool.queues}
    assert served == {(task.queue.name, each) for task in tasks for each in task.queue.subscriptions}
