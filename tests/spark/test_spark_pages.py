"""The audit's page shows users' text as text. `test_spark_findings.py` tests that of the analysis."""

from html import unescape

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from raftq.past.accounting.balance import Balance
from raftq.past.log_events import LogEvent
from raftq.spark.audit_report import AuditReport
from raftq.spark.audits.activity import HourlyActivity
from raftq.spark.audits.audit_html import render_html

MARKUP = '"><script>x</script>&amp;'


def test_a_source_a_queue_and_a_subscription_with_markup_stay_text():
    activity = HourlyActivity()
    activity.add(LogEvent("delivered", 1, 0, 0, 98, 1, 11_000, delivery_count=1, published_at=1_000))
    balance = Balance(1, f"subscription{MARKUP}", queue_name=f"balanced{MARKUP}")
    rows = tuple(activity.rows({1: f"active{MARKUP}"}))
    page = render_html(AuditReport((f"source{MARKUP}",), (), 1, 0, 0, 0.0, (), activity=rows, balance=(balance,)))
    assert "<script" not in page
    for name in "source", "subscription", "balanced", "active":
        assert name + MARKUP in unescape(page)
