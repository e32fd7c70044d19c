"""What Spark has cached can be lost at any time. The last test, and one in test_spark_pipeline.py, kill an executor."""

import json
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from spark_live import live_cluster
from spark_standalone import SITE_SETTINGS, process, standalone
from support.archive_workload import write_store
from support.archive_world import archive, intervals, work
from support.server_world import ServerCluster

import raftq.spark
from raftq.archive.group_writer import IntervalSizes
from raftq.base.limits import MIB
from raftq.errors import Busy
from raftq.sim.backups.copy_sites import MemoryStore
from raftq.spark.analysis.analyze import analyze
from raftq.spark.analysis.attempts import attempts
from raftq.spark.shuffle import Shuffle
from raftq.spark.task_runner import TaskRunner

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


@pytest.mark.soak
@pytest.mark.spark
@pytest.mark.timeout(1800)
def test_a_read_that_loses_its_executor_gives_what_the_consumer_got(tmp_path):
    needed = ("spark.driver.host", "spark.pyspark.python", "spark.executor.extraJavaOptions")
    settings = {name: SITE_SETTINGS[name] for name in needed} | {"spark.deploy.maxExecutorRetries": "-1"}
    with standalone(tmp_path, ["worker"], settings) as master, live_cluster(tmp_path / "data", nodes=3) as cluster:
        client = cluster.client
        client.create_queue("payments", partitions=2, retain="log", index_keys=True, dedup_window="1h")
        for number in [*range(20)] * 3:
            client.send("payments", b"%d" % number, key=b"%d" % number, dedup_id=str(number))
        assert client.cancel("payments", client.send("payments", b"cancelled", delay="30d")) == 1
        client.delete_key("payments", b"7")
        consumed = []
        while len(consumed) < 19:
            messages = client.receive("payments", max_messages=100, wait=20)
            consumed += [each.body.decode() for each in messages]
            client.ack(messages)
        assert not client.receive("payments", wait=0)
        for command in (("archive", tmp_path / "archive"), ("backup", "create", tmp_path / "backup")):
            subprocess.run([sys.executable, "-m", "raftq", *command, "--url", cluster.url], check=True)
        job, log = Path(__file__).with_name("spark_view_job.py"), tmp_path / "driver.log"
        with process(log, sys.executable, job, master, tmp_path, cluster.url) as driver:
            assert driver.wait() == 0, log.read_text()[-9000:]
    found = json.loads((tmp_path / "result.json").read_text())
    assert found.keys() == {"cluster", "stream", "data", "archive", "backup"}
    for name, bodies in found.items():
        assert (tmp_path / f"killed-in-{name}").exists()
        assert sorted(bodies) == sorted(consumed), name
