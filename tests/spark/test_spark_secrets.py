"""Spark prints the options of a streaming source in its plans and errors."""

import pytest
from pyspark.errors import AnalysisException

from raftq.spark.source import register


def test_plans_hide_credentials_and_keys(spark, capsys):
    register(spark)
    options = {
        "servers": "raftq://admin:planted@127.0.0.1:1",
        "encryptionKeys": f"visible={'ab12' * 16}",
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
