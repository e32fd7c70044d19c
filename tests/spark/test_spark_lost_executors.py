"""What Spark has cached can be lost at any time. test_spark_pipeline.py kills a real executor."""

from contextlib import closing
from pathlib import Path

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

import raftq.spark
from raftq.errors import Busy
from raftq.limits import MIB
from raftq.spark.shuffle import Shuffle
from raftq.spark.tasks import Tasks

KEY = (0, 0, 0)


def test_no_job_keeps_its_only_copy_of_rows_on_an_executor():
    """`attempts` is no job: its DataFrame outlives the call, and with it the lease on the log."""
    package = Path(raftq.spark.__file__).parent
    found = {path for path in package.rglob("*.py") if ".localCheckpoint(" in path.read_text()}
    assert found <= {package / "analysis" / "attempts.py"}


def cached_rdds(spark):
    return set(spark.sparkContext._jsc.getPersistentRDDs())


def lose_blocks(spark, rdds):
    for number in rdds:
        spark.sparkContext._jsc.sc().unpersistRDD(number, True)


def test_a_shuffle_that_loses_its_blocks_gives_all_items_or_an_error(spark, tmp_path):
    def sender_of(name):
        path = tmp_path / name
        path.write_text(name)
        return lambda output: output.add(KEY, path.read_text())

    def beginnings(keys):
        return sorted(item[:6] for _, items in keys for item in items)

    of_other_tests = cached_rdds(spark)
    with closing(Shuffle(Tasks(spark))) as shuffle:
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
