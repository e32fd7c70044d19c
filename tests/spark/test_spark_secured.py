"""Spark jobs against a secured cluster, and the usage report."""

import time

import pytest

from raftq import AccessDenied, InvalidArgument
from raftq.embedded import Cluster


def test_jobs_log_in_and_usage_adds_up(spark, tmp_path):
    from raftq.spark.cluster_connection import Connection
    from raftq.spark.pipeline.export import export
    from raftq.spark.pipeline.recordings.recording_sources import open_recording
    from raftq.spark.source import register
    from raftq.spark.usage import usage

    register(spark)
    with Cluster(1, data=tmp_path / "data", admin_password="secret") as cluster:
        with cluster.client() as admin:
            admin.create_queue("orders")
            admin.create_user("etl")
            admin.grant("etl", ["send", "receive"], queues="orders")
            admin.create_user("auditor", password="auditor")
            admin.grant("auditor", ["audit"])
            admin.send_many("orders", [b"x"] * 4)
            token = admin.create_token("etl").secret
        options = {"servers": cluster.url, "queue": "orders", "token": token}
        rows = spark.read.format("raftq").options(**options).load().select("body")
        rows.write.format("raftq").options(**options).mode("append").save()
        cluster.stop_node("n1")  # Writes the buffered counts.
        cluster.start_node("n1").ready()

        with pytest.raises(AccessDenied, match="audit"):
            usage(Connection.resolve(cluster.url, token=token), spark=spark)
        auditor = Connection.resolve(cluster.url, user="auditor", password="auditor")
        found = [(row["user"], row["sent"], row["received"]) for row in usage(auditor, spark=spark)]
        assert found == [("admin", 4, 0), ("etl", 4, 4)]
        export(auditor, tmp_path / "export", queues=["__usage"], spark=spark)

    since = time.time() - 3_600
    days = usage(tmp_path / "export", by=["day"], user="etl", since=since, spark=spark)
    assert sum(row["sent"] for row in days) == 4
    assert all(row["day"] % 86_400 == 0 for row in days)
    assert list(open_recording(tmp_path / "data").queues) == ["orders"]


def test_a_replay_from_a_secured_cluster_into_an_open_one_takes_the_switch(spark, tmp_path, monkeypatch):
    from typer.testing import CliRunner

    from raftq.cli.main import app
    from raftq.spark.cluster_connection import Connection
    from raftq.spark.pipeline.export import export
    from raftq.spark.pipeline.replay import replay

    monkeypatch.delenv("RAFTQ_ALLOW_OPEN", raising=False)
    backups, archive, exported = tmp_path / "backups", tmp_path / "archive", tmp_path / "export"
    with (
        Cluster(1, data=tmp_path / "secured", groups=1, admin_password="secret") as secured,
        Cluster(1, data=tmp_path / "open", groups=1) as opened,
    ):
        with secured.client() as admin:
            admin.create_queue("orders", partitions=1)
            admin.send("orders", b"x")
        login = {"RAFTQ_USER": "admin", "RAFTQ_PASSWORD": "secret"}
        result = CliRunner().invoke(app, ["backup", "create", str(backups), "--url", secured.url], env=login)
        assert result.exit_code == 0, result.output
        live = Connection.resolve(secured.url, user="admin", password="secret")
        result = CliRunner().invoke(app, ["archive", str(archive), "--url", secured.url], env=login)
        assert result.exit_code == 0, result.output
        export(archive, exported, queues=["orders"], spark=spark)
        files = [(each, None) for each in (backups, tmp_path / "secured" / "n1", archive, exported)]
        for source, consumers in (live, None), (live, 1), *files:
            with pytest.raises(InvalidArgument, match="--allow-open"):
                replay(source, opened.url, queues=["orders"], consumers=consumers, spark=spark)
        with opened.client() as client:
            assert client.list_queues() == []
        assert replay(backups, live, queues=["orders"], prefix="copy-", speed="max", spark=spark).verified
        assert replay(live, opened.url, queues=["orders"], speed="max", allow_open=True, spark=spark).verified


@pytest.mark.soak
def test_attempts_come_from_a_secured_cluster_and_its_encrypted_archive_in_s3(spark, s3, tmp_path):
    from typer.testing import CliRunner

    from raftq.cli.main import app
    from raftq.spark.analysis.attempts import attempts

    with Cluster(1, data=tmp_path, groups=1, admin_password="secret") as cluster:
        with cluster.client() as admin:
            admin.create_queue("orders", partitions=1)
            admin.create_user("etl", password="etl")
            admin.create_user("auditor")
            admin.grant("auditor", ["audit"])
            token = admin.create_token("auditor").secret
            admin.send("orders", b"x", key=b"k")
            admin.nack(admin.receive("orders", wait=30), reason="no", reject=True)
        with pytest.raises(AccessDenied, match="audit"):
            attempts(spark, cluster.url, user="etl", password="etl")
        live = attempts(spark, cluster.url, queues="orders", token=token).collect()
        login = {"RAFTQ_USER": "admin", "RAFTQ_PASSWORD": "secret"}
        environment = {**login, "RAFTQ_BACKUP_PASSPHRASE": "a passphrase"}
        result = CliRunner().invoke(app, ["archive", s3, "--url", cluster.url], env=environment)
        assert result.exit_code == 0, result.output
    assert [(row.key, row.outcome, row.error) for row in live] == [(b"k", "dead", "no")]
    assert attempts(spark, s3, queues="orders", since="1h").collect() == live
