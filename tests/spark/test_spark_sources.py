"""Both adapters keep the promises of `LogSource`, also after a trip to an executor. No test needs a JVM."""

import pickle
import shutil
from contextlib import ExitStack, nullcontext

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from spark_compacted import Replica, released_leader
from support.archive_workload import record, save_both
from support.archive_world import work
from support.server_world import ServerCluster
from support.small_segments import SMALL

from raftq.archive.repository import find_archive
from raftq.errors import Corrupted
from raftq.sim.backups.copy_sites import MemoryStore
from raftq.spark.analysis import analyze as analyze_module
from raftq.spark.analysis.read_plans import LogReadPlan
from raftq.spark.analysis.scans import GAP_ADVICE
from raftq.spark.files.file_options import parse_options, select_archive, select_nodes
from raftq.spark.logs.log_rows import entry_rows, publishes
from raftq.spark.logs.node_spans import spans_of
from raftq.spark.logs.read_plan import plan


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    return record(tmp_path_factory.mktemp("workload"), seed=1)


@pytest.fixture(scope="module")
def sources(saved):
    """The nodes' logs and the archive of one run, in which partitions have moved."""
    options = parse_options({"path": str(saved.directories), "replicas": "one"})
    nodes = select_nodes(options, lambda error, _rest: pytest.fail(str(error)))
    return nodes, select_archive(find_archive([saved.archive]), options)


def shipped(value):
    return pickle.loads(pickle.dumps(value))


def replayed(intervals):
    """The index of each command of consecutive intervals, and the digest of the last state."""
    indexes = []
    for interval in map(shipped, intervals):
        replay, steps = interval.replay()
        indexes += [step.meta.index for step in steps]
    return indexes, replay.machine.digest()


def test_the_intervals_of_both_sources_replay_to_the_same_states(sources):
    of_nodes, of_archive = (source.intervals() for source in sources)
    assert of_nodes.keys() == of_archive.keys() == {1, 2, 3}
    assert sum(map(len, of_archive.values())) > 10
    for group, intervals in of_nodes.items():
        assert {each.group for each in (*intervals, *of_archive[group])} == {group}
        assert replayed(intervals) == replayed(of_archive[group])


def test_the_portions_of_both_sources_have_each_message_once(sources):
    def messages(source):
        return sorted(
            (stamp.queue, stamp.partition, offset)
            for portion in map(shipped, source.portions())
            for chunk in portion.chunks
            for row in entry_rows(chunk)
            for stamp, _, _ in publishes(row)
            if portion.is_chosen(chunk.group, stamp)
            for offset in range(stamp.base_offset, stamp.base_offset + stamp.count)
        )

    assert all(source.copies.groups for source in sources)
    of_nodes, of_archive = map(messages, sources)
    assert of_nodes == of_archive == sorted(set(of_nodes)) != []


def test_spans_that_are_cut_at_snapshots_replay_as_the_whole_log(tmp_path):
    Replica(tmp_path / "n1", released_leader()).end()
    members = plan([tmp_path])
    divided = spans_of(members, cuts=range(members[0].replica.last_index))
    assert len(divided) == 3
    assert replayed(divided) == replayed(spans_of(members))


def test_an_analysis_refuses_a_missing_group_or_lists_it(saved, tmp_path):
    copy = shutil.copytree(saved.directories, tmp_path / "data")
    shutil.rmtree(copy / "n1" / "group-2")
    options = {"path": str(copy)}
    gap = "no replica of group 2 was found; give the data directories of all nodes"
    with pytest.raises(Corrupted) as raised:
        LogReadPlan(options, ExitStack(), allow_gaps=False, in_full=False)
    assert str(raised.value) == f"{gap} ({GAP_ADVICE})"
    lenient = LogReadPlan(options, ExitStack(), allow_gaps=True, in_full=False)
    assert (lenient.gaps, lenient.commit_marks.keys()) == ([gap], {1, 3})


def test_a_queue_whose_name_is_another_s_id_does_not_hide_its_older_keys(tmp_path, monkeypatch):
    async def send(client):
        await client.create_queue("old", partitions=1, audit_retention=0)
        await client.send("old", b"job", key=b"k")
        for number in range(1, 6):
            await client.create_queue(str(number), partitions=1, audit_retention=0)

    with ServerCluster("n1", groups=1, tuning=SMALL) as world:
        world.carry_out(send)
        work(world, 60, size=4_000, audit_retention=0)
        world.run(20)
        world.carry_out(lambda client: client.lease("old", visibility_timeout=3_000))
        world.run(1)
        saved = save_both(world, MemoryStore(), tmp_path)
    monkeypatch.setattr(analyze_module, "_own_session", lambda _: nullcontext())
    [old] = analyze_module.analyze(saved.directories, queues="old").queues
    assert [each.key for each in old.details.keys] == [b"k"]
