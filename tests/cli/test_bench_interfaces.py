"""The table of features by interface: each entry runs, and affects the messages that it claims."""

import pytest

from bench.interfaces import run
from bench.interfaces.features import BASELINE, FEATURES, Feature
from bench.publish import interface_table

pytestmark = pytest.mark.cluster


def test_every_feature_of_the_clients_runs():
    rows = list(run.measure(interfaces=["async", "blocking"], features=list(FEATURES), sizes=[2], rounds=1))
    assert [row["feature"] for row in rows] == [name for name, feature in FEATURES.items() if feature.client] * 2
    assert all(row["cpu_ms"] > 0 for row in rows)
    heading, _, baseline, *_ = interface_table(rows).splitlines()
    assert (heading, baseline.count("|")) == ("| feature | async | blocking |", 4)


@pytest.mark.parametrize(
    ("claimed", "audit"),
    [(0, None), (2, FEATURES["send encrypted"].audit), (2, FEATURES["receive encrypted"].audit)],
    ids=["by its own count", "not encrypted", "not settled"],
)
@pytest.mark.soak
def test_a_feature_that_does_less_fails_the_run(monkeypatch, claimed, audit):
    async def nothing(_client, _trial):
        return claimed

    monkeypatch.setitem(FEATURES, BASELINE, Feature(client=nothing, audit=audit))
    with pytest.raises(RuntimeError, match="affected 0 of 2"):
        list(run.measure(interfaces=["async"], features=[], sizes=[2], rounds=1))
