"""The simulator compares the statuses of messages with its model."""

from raftq.broker.queue.administration import statuses
from raftq.sim.run import simulate


def test_a_wrong_status_is_a_violation(monkeypatch):
    monkeypatch.setattr(statuses, "ACKED", statuses.StatusFields("ready"))
    result = simulate(1, nodes=3, seconds=5, operations=300, faults=0)
    assert any("cannot have Status" in str(each) for each in result.violations)
