"""The simulator compares the statuses of messages with its model."""

from raftq.broker.queue.administration import message_status
from raftq.sim.simulation import simulate


def test_a_wrong_status_is_a_violation(monkeypatch):
    monkeypatch.setattr(message_status, "ACKED", message_status.StatusFields("ready"))
    result = simulate(1, nodes=3, seconds=5, operations=300, faults=0)
    assert any("cannot have Status" in str(each) for each in result.violations)
