"""What the monitor tells the checkers about a replica that restarts."""

from types import SimpleNamespace

import pytest

from raftq.log.storage.group_log import Condition
from raftq.sim.deployment.replica_monitor import ReplicaMonitor
from raftq.sim.environment.virtual_loop import SimLoop

NAME = "n1 as replica 7"


class Replica(SimpleNamespace):
    __hash__ = object.__hash__


def replica(last_index):
    log = SimpleNamespace(condition=Condition.OK, last_index=last_index)
    outgoing = SimpleNamespace(persisted=0)
    return Replica(group=1, replica=7, nodes={7: "n1"}, applied_index=0, outgoing=outgoing, log=log)


@pytest.mark.parametrize(("persisted", "promised"), [(2, 0), (3, 5)])
def test_an_acknowledgement_outlives_a_crash_once_its_write_is_synced(persisted, promised):
    """The sync sends it, and no Ready follows before the crash. The leader still counts it."""
    with SimLoop() as loop:
        monitor = ReplicaMonitor(loop)
        monitor.restored(crashed := replica(last_index=4))
        monitor.durability.acknowledged(NAME, 1, 5, after=3)
        crashed.outgoing.persisted = persisted
        monitor.restored(replica(last_index=5))
        assert monitor.durability.promised(NAME, 1, synced=0) == promised
