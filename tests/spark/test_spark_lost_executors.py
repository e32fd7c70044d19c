"""What Spark has cached can be lost at any time. test_spark_pipeline.py kills a real executor."""

from contextlib import closing
from pathlib import Path

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from support.archive_workload import write_store
from support.archive_world import archive, intervals, work
from support.server_world import ServerCluster

import raftq.spark
from raftq.archive.writer import IntervalSizes
from raftq.base.limits import MIB
from raftq.errors import Busy
from raftq.sim.backups.store import MemoryStore
from raftq.spark.analysis.analyze import analyze
from raftq.spark.analysis.attempts import attempts
from raftq.spark.shuffle import Shuffle
from raftq.spark.tasks import TaskRunner

KEY = (0, 0, 0)


def test_no_job_keeps_its_only_copy_of_rows_on_an_executor():
    """The only checkpoint is for Spark Connect, and has two copies."""
    package = Path(raftq.spark.__file__).parent
    found = {path for path in package.rglob("*.py") if ".localCheckpoint(" in path.read_text()}
    assert found <= {package / "datasets.py"}


def cached_rdds(spark):
    return set(spark.sparkContext._jsc.getPersistentRDDs())


def lose_blocks(spark, rdds):
    for number in rdds:
        spark.sparkContext._jsc.sc().unpersistRDD(number, True)


def test_analyses_that_lose_their_blocks_give_all_rows_or_an_error(spark, tmp_path):
    def lose_everything():
        cached = spark.sparkContext._jsc.getPersistentRDDs()
        own.update({number: cached[number] for number in set(cached) - of_other_tests})
        for each in own.values():
            each.rdd().unpersist(True).cleanShuffleDependencies(True)

    def damage_after_the_read(step, *_):
        if step == "measuring waits":
            (root / intervals(store, 1)[1].chunks[0].name).write_bytes(b"altered")
            lose_everything()

    with ServerCluster("n1", groups=1) as world:
        work(world, 10, partitions=1)
        archive(world, store := MemoryStore(), sizes=IntervalSizes(interval_entries=15))
    root = write_store(store, tmp_path)
    of_other_tests = cached_rdds(spark)
    own = {}
    table = attempts(spark, root)
    rows = table.collect()
    assert len(rows) == 10
    lose_everything()
    assert table.collect() == rows
    with pytest.raises(Busy, match="an executor was lost"):
        analyze(root, spark=spark, progress=damage_after_the_read)
    with pytest.raises(Exception, match="an executor was lost"):
        table.collect()


def test_a_shuffle_that_loses_its_blocks_gives_all_items_or_an_error(spark, tmp_path):
    def sender_of(name):
        path = tmp_path / name
        path.write_text(name)
        return lambda output: output.add(KEY, path.read_text())

    def beginnings(keys):
        return sorted(item[:6] for _, items in keys for item in items)

    of_other_tests = cached_rdds(spark)
    with closing(Shuffle(TaskRunner(spark))) as shuffle:
        substitutes = {1: lambda output: output.add(KEY, "pinned")}
        shuffle.map([sender_of("log"), sender_of("ledger")], substitutes)
        shuffle.map_here(lambda output: output.add(KEY, "driver" * MIB))
        own = cached_rdds(spark) - of_other_tests
        (tmp_path / "ledger").unlink()
        lose_blocks(spark, own)
        assert shuffle.reduce(beginnings) == [["driver", "log", "pinned"]]
        (tmp_path / "log").unlink()
        lose_blocks(spark, own)
        with pytest.raises(Busy, match="an executor was lost"):
            shuffle.reduce(beginnings)
