"""The alerts for what worsens by itself: tokens, missing backups and unmatched messages."""

import re
from pathlib import Path

import pytest
from server_prometheus import NEEDS_PROMETHEUS, check_queries

from raftq.base.security.account_rows import TOKEN_WARNING_SECONDS, earliest_expiry
from raftq.checks import fitness_report

ALERTS = Path(__file__).parents[3] / "deploy/prometheus/alerts.yml"
DAY = 86_400


def check_alert(directory, alert, label, series, firing, interval):
    """`firing` has, by time, the values of `label` for which the alert fires."""
    query = f'count by ({label}) (ALERTS{{alertname="{alert}",alertstate="firing"}})'
    expected = [(query, at, {f'{{{label}="{name}"}}': 1 for name in names}) for at, names in firing.items()]
    check_queries(directory, series, expected, interval=interval, rule_files=[ALERTS])


@NEEDS_PROMETHEUS
def test_two_days_without_a_backup(tmp_path):
    ages = {
        ("never", "n1"): "+Inf " * 80,
        ("restarted", "old-pod"): "+Inf " * 30,
        ("restarted", "new-pod"): "_ " * 33 + "+Inf " * 47,
        ("restored", "n1"): "60 " * 20 + "+Inf " * 60,
        ("late", "n1"): "+Inf " * 60 + "60 " * 20,
        ("deleted", "n1"): "+Inf " * 40,
        ("daily", "n1"): "60 " * 80,
        ("daily", "empty"): "+Inf " * 80,
    }
    series = {
        f'raftq_backup_age_seconds{{job="{job}",instance="{instance}"}}': values.strip()
        for (job, instance), values in ages.items()
    }
    firing = {
        "47h": [],
        "50h": ["never", "restarted", "late"],
        "60h": ["never", "restarted"],
        "70h": ["never", "restarted", "restored"],
    }
    check_alert(tmp_path, "RaftqBackupMissing", "job", series, firing, "1h")


@NEEDS_PROMETHEUS
def test_a_token_alerts_until_it_is_replaced(tmp_path):
    expiries = {
        ("later", "n1"): f"{15 * DAY}x30",
        ("expired", "n1"): "60x30",
        ("expired", "n2"): "60x30",
        ("replaced", "n1"): f"{DAY}x10 {90 * DAY}x20",
        ("replaced", "cut-off"): f"{DAY}x30",
    }
    series = {
        f'raftq_token_expiry_timestamp_seconds{{user="{user}",instance="{instance}"}}': values
        for (user, instance), values in expiries.items()
    }
    firing = {"2h": ["expired", "replaced"], "27h": ["expired", "later"]}
    check_alert(tmp_path, "RaftqTokenExpiring", "user", series, firing, "1h")


@NEEDS_PROMETHEUS
def test_only_new_unmatched_messages_alert(tmp_path):
    counts = {
        ("first", 1, "n1"): "_x30 1x30",
        ("rising", 1, "n1"): "1+1x60",
        ("failover", 1, "n1"): "5x29 stale",
        ("failover", 1, "n2"): "_x31 5x30",
        ("moved", 1, "n1"): "5x29 stale",
        ("moved", 2, "n1"): "_x30 5x30",
    }
    series = {
        f'raftq_queue_unmatched_total{{queue="{queue}",group="{group}",instance="{node}"}}': values
        for (queue, group, node), values in counts.items()
    }
    firing = {"25m": ["rising"], "35m": ["rising", "first"], "45m": ["rising"]}
    check_alert(tmp_path, "RaftqMessagesUnmatched", "queue", series, firing, "1m")


@pytest.mark.parametrize(
    ("alert", "text"),
    [
        ("RaftqTokenExpiring", f"< {TOKEN_WARNING_SECONDS / DAY:g} * 86400"),
        ("RaftqCertificateExpiring", f"< {fitness_report.CERTIFICATE_WARNING_SECONDS / DAY:g} * 86400"),
        ("RaftqBackupOld", f"> {fitness_report.BACKUP_OLD_SECONDS / 3_600:g} * 3600"),
        ("RaftqDiskLow", f"< 2^{fitness_report.DISK_LOW_BYTES.bit_length() - 1} "),
        ("RaftqQueueHasNoConsumers", f"for: {fitness_report.UNCONSUMED_SECONDS / 60:g}m"),
    ],
)
def test_an_alert_has_the_threshold_of_the_cluster_check(alert, text):
    [rule] = re.findall(rf"alert: {alert}\n(.*?)labels:", ALERTS.read_text(), re.DOTALL)
    assert text in rule


@pytest.mark.parametrize(
    ("expiries", "earliest"), [([9, 5, None], 5), ([-1, 9], 9), ([-1, None], None), ([-9, -1], -1), ([-8 * DAY], None)]
)
def test_which_expiry_counts(expiries, earliest):
    assert earliest_expiry(expiries, now=0) == earliest
