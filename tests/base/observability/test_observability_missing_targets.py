"""The alerts and the Grafana panel for nodes whose targets service discovery has dropped."""

import json
from pathlib import Path

import pytest
from server_prometheus import NEEDS_PROMETHEUS, check_queries

pytestmark = NEEDS_PROMETHEUS

DEPLOY = Path(__file__).parents[3] / "deploy"
[PANEL] = (
    panel["targets"][0]["expr"].replace("$job", "raftq-a")
    for panel in json.loads((DEPLOY / "grafana/raftq.json").read_text())["panels"]
    if panel["title"] == "Nodes down or not ready"
)
FIRING = 'count by (alertname, job, member, instance) (ALERTS{alertstate="firing"})'
ALWAYS, VANISHES = "{0}x200", "{0}x9 stale"
"""Samples are a minute apart, or an hour in the cases that count in hours."""
NAMES = ("n1", "n2", "n3")


def node(name, when=ALWAYS, *, job="raftq-a", members=NAMES, instance=None):
    labels = f'job="{job}",instance="{instance or name}"'
    return {
        f"up{{{labels}}}": when.format(1),
        f"raftq_node_is_ready{{{labels}}}": when.format(1),
        **{f'raftq_member_is_self{{{labels},member="{each}"}}': when.format(int(each == name)) for each in members},
    }


def alert(name, **labels):
    text = ",".join(f'{key}="{value}"' for key, value in labels.items())
    return {f'{{alertname="Raftq{name}",{text}}}': 1}


OTHER = node("n3", job="raftq-b", members=["n3"])
TWO = node("n1") | node("n2")
ALL_VANISH = node("n1", VANISHES) | node("n2", VANISHES) | node("n3", VANISHES)
MISSING = alert("NodeMissing", job="raftq-a", member="n3")
NO_TARGETS = alert("ClusterMissing", job="raftq-a")

CASES = {
    "a pod vanishes": (TWO | node("n3", VANISHES) | OTHER, {"9m": ({}, 0), "12m": (MISSING, 1)}),
    "a pod stays away": (TWO | node("n3", VANISHES), {"40h": (MISSING, 1)}),
    "a pod was never seen": (TWO, {"2m": (MISSING, 1)}),
    "a pod returns at another address": (
        TWO | node("n3", VANISHES) | node("n3", "_x14 {0}x20", instance="new"),
        {"12m": (MISSING, 1), "15m": ({}, 0)},
    ),
    "a target that is down raises one alert": (
        TWO | node("n3", VANISHES) | {'up{job="raftq-a",instance="n3"}': "1x9 0x20"},
        {"12m": (alert("NodeDown", job="raftq-a", instance="n3"), 1)},
    ),
    "a node is removed": (
        node("n1", VANISHES)
        | node("n2", VANISHES)
        | node("n3", VANISHES)
        | node("n1", members=NAMES[:2])
        | node("n2", members=NAMES[:2]),
        {"12m": ({}, 0)},
    ),
    "one of two clusters vanishes": (
        ALL_VANISH | OTHER,
        {"9h": ({}, 0), "12h": (NO_TARGETS, 3), "32h": (NO_TARGETS, 3), "36h": ({}, None)},
    ),
    "the only cluster vanishes": (ALL_VANISH, {"12h": (NO_TARGETS, 3), "36h": (alert("ClusterMissing"), None)}),
    "a cluster has just vanished": (ALL_VANISH, {"12m": (NO_TARGETS, 3)}),
    "nodes that list no members": (
        node("n1", members=()) | node("n2", members=()) | node("n3", VANISHES, members=()),
        {"9m": ({}, 0), "12m": (alert("NodeMissing", job="raftq-a"), 1), "80m": ({}, 0)},
    ),
    "gateways are scaled down": (
        TWO
        | node("n3")
        | {'up{job="raftq-gateway",instance="a"}': "1x20"}
        | {'up{job="raftq-gateway",instance="b"}': "1x9 stale"},
        {"12m": ({}, 0)},
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_the_firing_alerts_and_the_count_of_nodes_down(tmp_path, case):
    series, moments = CASES[case]
    expected = []
    for at, (alerts, down) in moments.items():
        expected += [(FIRING, at, alerts), (PANEL, at, {} if down is None else {"{}": down})]
    rules = [DEPLOY / "prometheus/alerts.yml"]
    check_queries(tmp_path, series, expected, interval=f"1{min(moments)[-1]}", rule_files=rules)
