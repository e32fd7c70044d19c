"""Spark prints the options of a streaming source in its plans and errors."""

from unittest.mock import MagicMock

import pytest
from pyspark.errors import AnalysisException, SparkNoSuchElementException

from raftq.spark.source import register


def test_plans_hide_credentials_and_keys(spark, capsys):
    register(spark)
    options = {
        "servers": "raftq://admin:planted@127.0.0.1:1",
        "encryptionKeys": f"visible={'ab12' * 16}",
        "path": "s3://key:planted@bucket/archive",
        "queue": "visible",
    }
    stream = spark.readStream.format("raftq").options(**options).load()
    stream.explain(extended=True)
    with pytest.raises(AnalysisException) as raised:
        stream.select("missing")
    for shown in (capsys.readouterr().out, str(raised.value)):
        assert "queue=visible" in shown
        assert "planted" not in shown
        assert "ab12ab12" not in shown


def test_a_setting_that_spark_connect_withholds_is_kept():
    def get(name):
        if name == "spark.sql.redaction.options.regex":
            raise SparkNoSuchElementException("[SQL_CONF_NOT_FOUND] The config cannot be found.")
        return "UTC"

    session = MagicMock()
    session.conf.get = get
    with pytest.warns(UserWarning, match="plans may show"):
        register(session)
    assert [each.args[0] for each in session.conf.set.mock_calls] == ["spark.sql.session.timeZone"]
    session.dataSource.register.assert_called_once()
