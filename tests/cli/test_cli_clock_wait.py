"""The wait for the clock before a node starts, on a simulated machine."""

import logging
import os
from types import SimpleNamespace

import pytest

from raftq.base.limits import SECOND
from raftq.cli.servers import node as node_command
from raftq.embedded.launcher import clock_wait
from raftq.log.host import steady_clock
from raftq.log.storage import small_file

HOUR = 3_600
DAY = 24 * HOUR
STORED = 1_800_000_000
BOOT = 7


class StillWaitingError(Exception):
    pass


class Machine:
    """Its clock, its service manager and a data directory. Times are in seconds."""

    def __init__(self, directory, monkeypatch):
        self.directory = directory
        self.now = STORED
        self.uptime = 30
        self.waited = 0
        self.synchronized_after = float("inf")
        self.each_second = lambda: None
        self.statuses = []
        self.heartbeats = 0
        monkeypatch.setattr(clock_wait, "RealClock", lambda: self)
        monkeypatch.setattr(clock_wait, "time", SimpleNamespace(sleep=self.sleep))
        monkeypatch.setattr(clock_wait, "boot_number", lambda _: BOOT)
        monkeypatch.setattr(clock_wait, "is_synchronized", lambda: self.waited >= self.synchronized_after)

    def wall(self):
        return int((self.now + self.waited) * SECOND)

    def monotonic(self):
        return int((self.uptime + self.waited) * SECOND)

    def suspended(self):
        return 0

    def status(self, text):
        self.statuses.append(text)

    def heartbeat(self):
        self.heartbeats += 1

    def sleep(self, seconds):
        self.waited += seconds
        self.each_second()
        if self.waited > 1_000:
            raise StillWaitingError

    def store(self, *, boot=BOOT - 1, booted_at=0):
        record = steady_clock._RECORD.pack(boot, booted_at * SECOND, 0, 0)
        (self.directory / "clock").write_bytes(small_file.encode(record))
        clock_wait.renew_stored_time(self.directory, STORED * SECOND)

    def seconds_until_start(self):
        try:
            clock_wait.wait_for_clock([self.directory / "process-2", self.directory], 60, self)
        except StillWaitingError:
            return None
        return self.waited


@pytest.fixture
def machine(tmp_path, monkeypatch):
    return Machine(tmp_path, monkeypatch)


@pytest.mark.parametrize(
    ("since_stored", "uptime", "expected"),
    [
        (600, 30, 60),
        (-600, 30, 60),
        (3 * DAY + 600, 3 * DAY, 60),
        (3 * HOUR, 30, 300),
        (23 * HOUR, 30, 300),
        (3 * DAY + 5 * HOUR, 3 * DAY, 300),
        (25 * HOUR, 30, None),
        (-3 * HOUR, 30, None),
        (400 * DAY, 30, None),
        (5 * DAY, 3 * DAY, None),
        (-STORED, 30, None),
    ],
)
def test_after_a_reboot_only_a_plausible_clock_ends_the_wait(machine, since_stored, uptime, expected):
    machine.store()
    machine.now, machine.uptime = STORED + since_stored, uptime
    assert machine.seconds_until_start() == expected
    assert "not synchronized" in machine.statuses[0] or expected
    assert machine.heartbeats >= 60
    assert (machine.directory / "clock").stat().st_mtime == STORED


@pytest.mark.parametrize("seconds", [0, 10, 500])
def test_a_synchronized_clock_is_trusted_whatever_it_shows(machine, seconds):
    machine.store()
    machine.now += 400 * DAY
    machine.synchronized_after = seconds
    assert machine.seconds_until_start() == seconds


@pytest.mark.parametrize(("jump", "expected"), [(0, 0), (3 * HOUR, None)])
def test_a_restart_on_the_same_boot_waits_only_if_the_clock_has_jumped(machine, jump, expected):
    machine.store(boot=BOOT, booted_at=STORED - DAY)
    machine.now, machine.uptime = STORED + 30 * DAY + jump, 31 * DAY
    assert machine.seconds_until_start() == expected


def test_a_time_server_that_returns_after_a_long_power_cut_ends_the_wait(machine):
    machine.store()
    machine.now += 5 * HOUR
    machine.synchronized_after = 200
    assert machine.seconds_until_start() == 200
    assert machine.statuses == ["Waiting for the clock to be synchronized"]


def test_a_new_node_waits_briefly(machine):
    assert machine.seconds_until_start() == 5
    assert list(machine.directory.iterdir()) == []


def test_a_torn_file_still_has_its_time(machine):
    path = machine.directory / "clock"
    path.write_bytes(b"")
    os.utime(path, (STORED - 2 * DAY, STORED - 2 * DAY))
    assert machine.seconds_until_start() is None


def test_the_command_in_the_message_ends_the_wait(machine, caplog, monkeypatch):
    monkeypatch.setattr(logging.getLogger("raftq"), "propagate", True)
    machine.store()
    machine.now += 3 * DAY

    def follow_the_message():
        if machine.waited == 100:
            os.utime(machine.statuses[-1].split("touch ")[1], (machine.now, machine.now))

    machine.each_second = follow_the_message
    assert machine.seconds_until_start() == 100
    assert [record.levelname for record in caplog.records] == ["ERROR", "WARNING"]
    assert f"touch {machine.directory}/clock" in caplog.text


@pytest.mark.parametrize(
    ("was_synchronized", "variable", "expected"), [(True, "", 200), (False, "", 0), (True, "0", 0), (False, "1m", 200)]
)
def test_a_node_that_has_seen_a_time_service_waits_unasked(machine, monkeypatch, was_synchronized, variable, expected):
    monkeypatch.setenv("RAFTQ_CLOCK_WAIT", variable)
    machine.synchronized_after = 0 if was_synchronized else 200
    machine.store()
    (machine.directory / "node").touch()
    machine.now += 400 * DAY
    machine.synchronized_after = 200
    node_command._wait_for_clock(SimpleNamespace(data=machine.directory), machine)
    assert machine.waited == expected
