"""A short disk error passes, whichever call meets it first."""

import errno
import sys

import pytest
from support.kept_files import TUNING, age, check_all_is_there
from support.server_world import SECOND, ServerCluster

from raftq.base.backoff import Backoff
from raftq.base.env import NotOpenedError
from raftq.log.host.snapshots import transfers
from raftq.sim.environment.disk import SimDisk, SimFile

CALLS = {"read": SimFile, "size": SimFile, "open": SimDisk, "names": SimDisk, "sync_directory": SimDisk}
ERROR_US = SECOND // 20
CALLERS = 5


class FirstCallErrors:
    """Makes a disk fail for a moment whenever a new chain of callers uses it."""

    def __init__(self, world, name, call, monkeypatch):
        self.sites = set()
        self.is_active = True
        self._machine = world.machines[name]
        self._fails_until = 0
        self._error = NotOpenedError if call == "sync_directory" else OSError
        real = getattr(CALLS[call], call)

        def failing(target, *arguments, **options):
            if self.is_active and getattr(target, "_disk", target) is self._machine.disk:
                self._check()
            return real(target, *arguments, **options)

        monkeypatch.setattr(CALLS[call], call, failing)

    def _check(self):
        now = self._machine.clock.wall()
        frames = map(sys._getframe, range(2, 2 + CALLERS))
        site = tuple((frame.f_code, frame.f_lineno) for frame in list(frames))
        if now >= self._fails_until and site not in self.sites:
            self.sites.add(site)
            self._fails_until = now + ERROR_US
        if now < self._fails_until:
            raise self._error(errno.EIO, "Input/output error")


def is_healthy(world, name):
    assert not world.failures
    group = world.nodes[name].host.groups.get(1)
    return group and not group.maintenance.repair.health


def restart(world, name, errors):
    """Only a real disk repeats the reads of a node's own files, so the errors begin after those."""
    errors.is_active = False
    world.start(name)
    errors.is_active = True
    world.until(lambda: is_healthy(world, name), 60)


@pytest.mark.parametrize("call", CALLS)
def test_on_a_single_server_that_writes_compacts_and_restarts(call, monkeypatch):
    with ServerCluster("n1", groups=1, tuning=TUNING) as world:
        world.leader(1)
        errors = FirstCallErrors(world, "n1", call, monkeypatch)
        world.carry_out(age)
        world.run(5)
        assert not world.failures
        world.kill("n1")
        restart(world, "n1", errors)
        world.carry_out(check_all_is_there)
        world.until(lambda: is_healthy(world, "n1"))
        assert errors.sites


@pytest.mark.parametrize("call", CALLS)
def test_on_a_follower_that_catches_up_from_a_snapshot(call, monkeypatch):
    monkeypatch.setattr("raftq.log.raft.log.CACHED_LOG_BYTES", 20_000)
    monkeypatch.setattr(transfers, "_BACKOFF_US", Backoff(first=ERROR_US, limit=ERROR_US))
    with ServerCluster(groups=1, tuning=TUNING) as world:
        world.leader(1)
        world.kill("n3")
        world.carry_out(age)
        world.run(3)
        errors = FirstCallErrors(world, "n3", call, monkeypatch)
        restart(world, "n3", errors)
        world.until(lambda: is_healthy(world, "n3") and world.digests_agree(1), 60)
        world.run(5)
        world.until(lambda: is_healthy(world, "n3"), 60)
        errors.is_active = False
        world.run(2)
        world.group(world.leader(1), 1).transfer("n3")
        world.leader(1, among=["n3"])
        world.carry_out(check_all_is_there)
        assert not world.failures
        assert errors.sites
