"""`raftq bench neighbours`: what counts as work, its table and, in the soak tests, each neighbour."""

import asyncio
import json
from itertools import chain, count, repeat

import pytest
from cli_process import raftq

from raftq.bench.isolation import NEIGHBOURS, JobTimes, NeighbourSample, figures
from raftq.cli.bench.reporter import print_results
from raftq.errors import RaftqError


def sample_of(seconds, **readings):
    """Each slice has one job of a second, which begins at the slice's number."""

    async def meter():
        return {name: next(values) for name, values in readings.items()}

    async def run_slice():
        number = next(numbers)
        return [JobTimes(began_at=number, sent_at=number + 0.5, acked_at=number + 1)]

    numbers = count()
    sample = NeighbourSample(seconds)
    asyncio.run(sample.add_episode(meter, run_slice))
    return sample


def test_only_slices_with_work_count():
    sample = sample_of(5, copied=chain([7, 7, 9, 9], repeat(12)))
    assert [job.began_at for job in sample.jobs] == [1, 3]
    assert sample.work == {"copied": 5}
    assert not sample.is_complete


@pytest.mark.parametrize("growth", [0, 1])
def test_a_neighbour_that_leaves_out_some_work_has_no_result(growth):
    with pytest.raises(RaftqError, match=r"not at work .* 0 erased"):
        sample_of(2, copied=count(step=growth), erased=repeat(3))


def test_the_longest_job_includes_a_stall_that_stops_the_neighbour_too():
    copied, durations = iter([0, 0, 1]), iter([9, 1])

    async def meter():
        return {"copied": next(copied)}

    async def run_slice():
        return [JobTimes(began_at=0, sent_at=0.5, acked_at=next(durations))]

    sample = NeighbourSample(wanted_seconds=1)
    asyncio.run(sample.add_episode(meter, run_slice))
    assert figures(sample.jobs, sample)["longest_job_ms"] == 9_000


def test_the_table_shows_the_ratios_and_the_work(capsys):
    alone = [JobTimes(began_at=0, sent_at=0.1, acked_at=0.5)]
    row = {"case": "backup"} | figures(alone, sample_of(2, bytes=count(step=600)))
    assert (row["send_factor"], row["job_factor"]) == (5, 2)
    print_results([row])
    assert "backup: 1,200 bytes" in capsys.readouterr().out


@pytest.mark.soak
@pytest.mark.cluster
@pytest.mark.parametrize("kind", NEIGHBOURS)
def test_each_neighbour_is_at_work_on_real_nodes(kind):
    row = json.loads(raftq("bench", "neighbours", kind, "--seconds", "1", "--json", timeout=500).stdout)
    assert row["seconds"] >= 1
    assert min(row["neighbour_work"].values()) > 0
