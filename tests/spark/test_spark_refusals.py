"""What a site's Spark cannot do is refused before anything starts."""

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from raftq.errors import InvalidArgument
from raftq.spark import session, versions
from raftq.spark.java import SparkUnavailableError
from raftq.spark.pipeline.export import export
from raftq.spark.pipeline.live import SCHEMA
from raftq.spark.pipeline.mirror_audit import audit_mirror
from raftq.spark.pipeline.replay import replay
from raftq.spark.source import RaftqDataSource
from raftq.spark.task_runner import TaskRunner
from raftq.spark.usage import usage


class ConnectSession:
    """Like pyspark's, which needs grpcio, it has no `sparkContext`."""


@pytest.mark.parametrize("where", [{"spark": ConnectSession()}, {"master": "sc://"}])
@pytest.mark.parametrize(("job", "paths"), [(usage, 1), (export, 2), (replay, 2), (audit_mirror, 3)])
def test_spark_connect(job, paths, where, tmp_path):
    with pytest.raises(InvalidArgument, match="through Spark Connect, which has no RDD API"):
        job(*[tmp_path / "new"] * paths, **where)
    assert list(tmp_path.iterdir()) == []


def test_an_audit_can_plan_its_tasks_through_spark_connect():
    assert TaskRunner(ConnectSession()).slots > 1


def test_streams_on_an_older_spark(monkeypatch):
    monkeypatch.setattr(versions, "VERSION", (4, 1))
    source = RaftqDataSource({})
    with pytest.raises(SparkUnavailableError, match=r"streams need Spark 4\.2"):
        source.streamReader(SCHEMA)
    with pytest.raises(SparkUnavailableError, match=r"streams need Spark 4\.2"):
        source.streamWriter(SCHEMA, overwrite=False)


def test_a_site_with_another_version_than_pyspark(monkeypatch, tmp_path):
    (tmp_path / "jars").mkdir()
    (tmp_path / "jars" / "spark-core_2.13-4.0.1-vendor-0.jar").touch()
    monkeypatch.setenv("SPARK_HOME", str(tmp_path))
    monkeypatch.setattr("pyspark.__version__", "4.0.0")
    assert session._site_home() == tmp_path
    monkeypatch.setattr("pyspark.__version__", "4.3.0")
    with pytest.raises(SparkUnavailableError, match=r"pip install 'pyspark==4\.0\.\*'"):
        session._site_home()
