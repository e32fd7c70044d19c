"""Spark reads a log archive. test_archive_tables.py has the cases that need no JVM."""

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from support.archive_workload import counted, record

from raftq.spark.analysis.history import read_history
from raftq.spark.source import register


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    return record(tmp_path_factory.mktemp("workload"), seed=3)


def test_an_archive_has_the_events_of_the_data_directories(spark, saved):
    register(spark)

    def events(path):
        rows = spark.read.format("raftq").options(table="events", queue="mail").load(str(path))
        return counted(rows.drop("marked").collect())

    assert events(saved.archive) == events(saved.directories) != {}


@pytest.mark.soak
def test_an_archive_has_the_attempts_of_the_data_directories(spark, saved):
    with read_history(spark, saved.archive) as archived, read_history(spark, saved.directories) as stored:
        assert counted(archived.attempts.collect()) == counted(stored.attempts.collect()) != {}
        assert counted(archived.waiting.collect()) == counted(stored.waiting.collect())
