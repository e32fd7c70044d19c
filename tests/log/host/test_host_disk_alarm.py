"""A disk that becomes full, and has room again, is said; at the edge not all the time."""

from raftq.base.ids import METADATA_GROUP
from raftq.log.host import alarms
from raftq.log.host.alarms import DISK_QUIET_US, DiskAlarm


def test_a_full_disk_and_its_recovery_are_logged_once_and_seldom(monkeypatch):
    said = []

    class Log:
        def error(self, event, **keys):
            said.append((event, keys["node"]))

        warning = error

    monkeypatch.setattr(alarms, "_log", Log())
    DiskAlarm(1, "n1").check(is_full=True, now=0)
    alarm = DiskAlarm(METADATA_GROUP, "n1")
    alarm.check(is_full=False, now=0)
    assert said == []
    for now in range(10):
        alarm.check(is_full=now % 2 == 0, now=now)
    assert said == [("disk full", "n1")]
    alarm.check(is_full=False, now=DISK_QUIET_US)
    alarm.check(is_full=False, now=3 * DISK_QUIET_US)
    assert said == [("disk full", "n1"), ("disk has room again", "n1")]
