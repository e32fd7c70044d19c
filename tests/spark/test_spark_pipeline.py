"""The pipeline on real Spark: the shared session, a standalone cluster, and a driver that is killed."""

import json
import os
import re
import signal
import sys
from contextlib import nullcontext
from pathlib import Path

import pytest
from support.waiting import until

pytest.importorskip("pyspark", reason="pyspark is not installed")

import pyspark
from spark_live import KEY, live_cluster
from spark_standalone import SITE_SETTINGS, process, standalone
from support.archive_workload import write_store
from support.archive_world import archive, work
from support.server_world import ServerCluster

import raftq
from raftq.archive.group_writer import IntervalSizes
from raftq.sim.backups.copy_sites import MemoryStore
from raftq.spark.pipeline.replay import replay
from raftq.spark.source import register
from raftq.spark.source_options import DataSourceOptions
from raftq.spark.time_zones import parse_zone
from raftq.spark.versions import VERSION

TUTORIAL = Path(__file__).parents[2] / "docs" / "audit" / "spark.md"
DRIVER = Path(__file__).with_name("spark_driver.py")


def test_the_tutorial_with_a_repeated_micro_batch(spark, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("raftq.spark.session.session", lambda **_: nullcontext(spark))
    with live_cluster(tmp_path / "data") as cluster:
        url = cluster.url.replace("//", "//ada:hunter2@")
        text = TUTORIAL.read_text().replace("raftq://127.0.0.1:7400", url)
        publish, aggregate = re.findall(r"```python\n(.*?)```", text, re.DOTALL)[:2]
        exec(publish + aggregate, {})
        assert sorted(cluster.numbers("totals")) == [2500, 2550]
        # What a driver leaves that dies between the write and its commit.
        for path in (tmp_path / "checkpoint" / "commits").iterdir():
            path.unlink()
        exec(publish + aggregate, {})
        assert sorted(cluster.numbers("totals")) == [2500, 2550, 5000, 5100]
    files = filter(Path.is_file, (tmp_path / "checkpoint").rglob("*"))
    assert b"hunter2" not in b"".join(path.read_bytes() for path in files)


def test_a_view_is_read_anew_and_rewritten_with_other_tasks(spark, tmp_path):
    register(spark)
    with live_cluster(tmp_path) as cluster:
        source, copy = cluster.queue(), cluster.queue()
        options = f"servers '{cluster.url}', queue '{source}'"
        spark.sql(f"CREATE OR REPLACE TEMPORARY VIEW events USING raftq OPTIONS ({options})")
        for tasks in (1, 2):
            cluster.client.send_many(source, [b"1", b"1", b"%d" % (tasks + 1)])
            rows = spark.table("events").repartition(tasks)
            rows.write.save(format="raftq", mode="append", writeId="job", **cluster.options(copy))
        assert sorted(cluster.numbers(copy)) == [1, 1, 1, 1, 2, 3]


def test_times_without_an_offset_mean_what_they_mean_to_spark(spark):
    java = spark.sparkContext._jvm
    offsets = ["Z", "UT", "GMT", "+8", "-08", "+0530", "+5:30", "+05:3", "GMT+8", "UTC-01:02:03"]
    zone_ids = ["America/New_York", "Etc/GMT+8", *offsets, *java.java.time.ZoneId.SHORT_IDS]
    # In New York, the clocks skip the second of these times and pass the third twice.
    for text in ("2024-01-01T00:00:00.000001", "2024-03-10T02:30", "2024-11-03T01:30"):
        given = DataSourceOptions({"at": text}).timestamp("at")
        for zone_id in zone_ids:
            dates = java.org.apache.spark.sql.catalyst.util.DateTimeUtils
            utf8 = java.org.apache.spark.unsafe.types.UTF8String.fromString(text)
            expected = dates.stringToTimestamp(utf8, dates.getZoneId(zone_id)).get()
            assert given.micros(parse_zone(zone_id)) == expected, (text, zone_id)
    assert parse_zone("Mars/Olympus") is None


def test_an_executors_error_keeps_its_class(spark, tmp_path):
    with live_cluster(tmp_path) as cluster:
        name = cluster.queue(20)
        cluster.client.create_queue(f"small-{name}", max_message_bytes=1)
        with pytest.raises(raftq.MessageTooLarge, match=r"^a body has 2 bytes"):
            replay(cluster.url, cluster.url, queues=[name], speed="max", prefix="small-", spark=spark)


@pytest.mark.soak
@pytest.mark.spark
def test_a_standalone_cluster_that_loses_a_task_and_a_leader(tmp_path):
    """tools/lower-bounds runs this before a release."""
    log = tmp_path / "driver.log"
    with standalone(tmp_path) as master, live_cluster(tmp_path / "data", nodes=3) as cluster:
        cluster.client.create_queue("in", partitions=2)
        cluster.client.create_queue("out", partitions=3, encrypted=True)
        cluster.fill("in", range(2000))
        # The workers have neither variable.
        secrets = {"RAFTQ_URL": cluster.url, "RAFTQ_ENCRYPTION_KEYS": f"out={KEY.hex()}"}
        with process(log, sys.executable, DRIVER, "batch", master, tmp_path, **secrets) as driver:
            task = stalled_task(tmp_path, driver)
            until(lambda: cluster.client.describe_queue("out").ready, every=0.02)
            assert cluster.client.describe_queue("out").ready < 2000
            os.kill(task, signal.SIGKILL)
            cluster.crash_leader("out")
            (tmp_path / "recovered").touch()
            assert driver.wait() == 0, log.read_text()[-5000:]
        for name in ("out", "copy-out"):
            stored = cluster.messages(name, {name: KEY})
            assert sorted(int(each.body) for each in stored) == list(range(2000))
    result = json.loads((tmp_path / "result.json").read_text())
    check_settings(result.pop("settings"), SITE_SETTINGS)
    assert result == {"audit": "passed", "exported": 4000, "verified": True, "tasks": 2, "resumed": 0}
    for name in ("worker1", "worker2"):
        assert any("Finished task" in path.read_text() for path in (tmp_path / name).rglob("stderr"))


@pytest.mark.soak
@pytest.mark.spark
@pytest.mark.timeout(1800)
def test_a_lost_executor_changes_no_result(tmp_path):
    """The only executor is killed, so everything that Spark has cached or shuffled is lost."""
    log = tmp_path / "driver.log"
    needed = ("spark.driver.host", "spark.pyspark.python", "spark.executor.extraJavaOptions")
    settings = {name: SITE_SETTINGS[name] for name in needed}
    with ServerCluster("n1", groups=1) as world:
        work(world, 10, partitions=1)
        archive(world, store := MemoryStore(), sizes=IntervalSizes(interval_entries=15))
    write_store(store, tmp_path / "archive")
    with standalone(tmp_path, ["worker"], settings) as master, live_cluster(tmp_path / "data") as cluster:
        for ledger in ("rotated-before.jsonl", "rotated-meanwhile.jsonl"):
            with raftq.Client(cluster.url, ledger=tmp_path / ledger) as client:
                name = cluster.queue(partitions=2, retain="log")
                for number in range(20):
                    client.send(name, b"%d" % number, key=b"%d" % number)
                client.subscribe(name, "workers", start="earliest")
                client.ack(client.receive(name, subscription="workers", max_messages=5, wait=20))
        job = DRIVER.with_name("spark_losing_job.py")
        with process(log, sys.executable, job, master, tmp_path, cluster.url) as driver:
            assert driver.wait() == 0, log.read_text()[-9000:]
    for name in ("audit", "export", "proof", "analysis", "tables"):
        assert (tmp_path / f"killed-in-{name}").exists()
        undisturbed, disturbed = json.loads((tmp_path / f"{name}.json").read_text())
        assert disturbed == undisturbed, name


@pytest.mark.soak
@pytest.mark.spark
def test_a_submitted_job_at_a_site(tmp_path):
    """tools/lower-bounds runs this with the oldest Spark."""
    log = tmp_path / "driver.log"
    with standalone(tmp_path, ["worker"]) as master, live_cluster(tmp_path / "data") as cluster:
        with raftq.Client(cluster.url, ledger=tmp_path / "ledger.jsonl") as client:
            client.create_queue("in")
            client.create_queue("out")
            for number in range(20):
                client.send("in", b"%d" % number, key=b"k", headers={"n": str(number)})
            client.ack(client.receive("in", max_messages=5, wait=20))
        submit = (tmp_path / "site" / "bin" / "spark-submit", "--master", master)
        job = DRIVER.with_name("spark_site_job.py")
        with process(log, *submit, job, tmp_path, RAFTQ_URL=cluster.url) as driver:
            assert driver.wait() == 0, log.read_text()[-9000:]
        copied = [(each.key, each.body, each.headers) for each in cluster.messages("copy-out")]
    assert copied == [(b"k", b"%d" % number, {"n": str(number)}) for number in range(20)]
    result = json.loads((tmp_path / "result.json").read_text())
    expected = SITE_SETTINGS | {"spark.master": master, "spark.mine": "job"}
    check_settings(result.pop("settings"), expected)
    error = result.pop("stream_error")
    assert "streams need Spark 4.2" in error if VERSION < (4, 2) else not error
    assert result == {
        "version": pyspark.__version__,
        "in_files": 20,
        "audit": "passed",
        "exported": 40,
        "verified": True,
        "child_joins": "False\n",
        "second_master": master,
    }


@pytest.mark.spark
def test_this_versions_spark_submit_is_recognized(tmp_path):
    home, job, log = Path(pyspark.__file__).parent, tmp_path / "job.py", tmp_path / "driver.log"
    job.write_text(
        "from raftq.spark.task_runner import engine_for_master\nassert engine_for_master('auto', 'local[2]') == 'spark'"
    )
    submit = (home / "bin" / "spark-submit", "--master", "local-cluster[1,1,1024]")
    variables = {
        "SPARK_HOME": str(home),
        "PYSPARK_PYTHON": sys.executable,
        "SPARK_SUBMIT_OPTS": "-XX:+UseSerialGC -XX:TieredStopAtLevel=1",
    }
    with process(log, *submit, job, **variables) as driver:
        assert driver.wait() == 0, log.read_text()[-5000:]


def check_settings(found, expected):
    for name, value in expected.items():
        assert found[name].endswith(value), name  # Spark puts its own Java options first.


def stalled_task(directory, driver):
    """The process id of the writing task that waits to be killed."""
    marker = directory / "stalled"
    until(lambda: driver.poll() is not None or (marker.exists() and marker.read_text()), seconds=300, every=0.02)
    assert driver.poll() is None, (directory / "driver.log").read_text()[-5000:]
    return int(marker.read_text())


@pytest.mark.soak
@pytest.mark.spark
def test_a_driver_is_killed_in_the_middle_of_a_micro_batch(tmp_path):
    log = tmp_path / "driver.log"
    command = (log, sys.executable, DRIVER, "stream", "local[1]", tmp_path)
    with live_cluster(tmp_path / "data") as cluster:
        cluster.client.create_queue("in", partitions=2)
        cluster.client.create_queue("out", partitions=3)
        cluster.fill("in", range(2000))
        with process(*command, RAFTQ_URL=cluster.url) as driver:
            stalled_task(tmp_path, driver)
        assert 1000 < len(cluster.numbers("out")) < 2000
        with process(*command, RAFTQ_URL=cluster.url) as driver:
            assert driver.wait() == 0, log.read_text()[-5000:]
        assert sorted(cluster.numbers("out")) == list(range(2000))
