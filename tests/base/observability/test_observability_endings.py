"""The alert on discarded messages follows the list of endings, which its file cannot import."""

import re
from pathlib import Path

from raftq.base.endings import ENDINGS

ALERTS = Path(__file__).parents[3] / "deploy/prometheus/alerts.yml"


def test_the_alert_ignores_exactly_the_intended_drops():
    [ignored] = re.findall(r'raftq_queue_discarded_total\{.*reason!~"(.*?)"', ALERTS.read_text())
    intended = {reason for reason, ending in ENDINGS.items() if ending.drop == "intended"}
    assert set(ignored.split("|")) == intended
