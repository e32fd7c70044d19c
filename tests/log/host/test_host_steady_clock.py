"""A node's clock holds large jumps back, also across a restart."""

from dataclasses import replace

import pytest

from raftq.base.env.clock import RealClock
from raftq.base.limits import CLOCK_CONFIRM_US, CLOCK_STEP_US, SECOND
from raftq.log.host.steady_clock import PATH, SteadyClock
from raftq.sim.environment.hardware import Hardware
from raftq.sim.environment.loop import SimLoop
from raftq.sim.environment.network import Fabric

DAY = 86_400 * SECOND


class Machine:
    """A clock that the test sets. `error` is how far its wall clock is from true time."""

    def __init__(self, environment):
        self.now = self.asleep = self.error = 0
        self.environment = replace(environment, clock=self)

    def monotonic(self):
        return self.now

    def suspended(self):
        return self.asleep

    def wall(self):
        return 20_000 * DAY + self.now + self.asleep + self.error

    def start(self, **changes):
        environment = replace(self.environment, **changes)
        self.steady = SteadyClock(environment, confirm_us=CLOCK_CONFIRM_US)
        self.steady.start()

    def shown_error(self, after=0):
        self.now += after
        return self.steady.wall() - self.wall() + self.error


@pytest.fixture
def machine():
    with SimLoop(seed=1) as loop:
        machine = Machine(Hardware(loop, Fabric(loop, seed=1), "n1", seed=1).start()[1])
        machine.start()
        yield machine


@pytest.mark.parametrize("step", [CLOCK_STEP_US, -CLOCK_STEP_US])
def test_a_small_step_is_followed_at_once(machine, step):
    machine.error = step
    assert machine.shown_error() == step


@pytest.mark.parametrize("jump", [CLOCK_STEP_US + 1, DAY, -DAY])
def test_a_jump_is_followed_when_it_has_lasted(machine, jump):
    machine.error = jump
    assert machine.shown_error() == machine.shown_error(CLOCK_CONFIRM_US - 1) == 0
    assert machine.shown_error(1) == jump


@pytest.mark.parametrize("errors", [(DAY, 0) * 3, (DAY, 2 * DAY) * 3])
def test_separate_jumps_do_not_add_up(machine, errors):
    for machine.error in errors:
        assert machine.shown_error() == machine.shown_error(CLOCK_CONFIRM_US - 1) == 0


def test_a_restart_neither_ends_nor_prolongs_the_wait(machine):
    machine.error = DAY
    for _ in range(3):
        machine.start()
        assert machine.shown_error() == 0
        machine.now += CLOCK_CONFIRM_US // 3
    machine.start()
    assert machine.shown_error() == DAY


def test_the_clock_is_trusted_after_a_reboot(machine):
    machine.error = DAY
    machine.start(boot=2)
    assert machine.shown_error() == DAY


def test_a_damaged_record_is_replaced(machine):
    file = machine.environment.disk.open(PATH)
    file.write(30, [b"damage"])
    file.close()
    machine.start()
    machine.error = DAY
    machine.start()
    assert machine.shown_error() == 0


def test_suspension_counts_at_once(machine):
    machine.asleep = DAY
    assert machine.shown_error() == 0
    machine.asleep += DAY
    machine.start()
    assert machine.shown_error() == 0


def test_the_real_clock_reports_no_suspension_while_it_runs():
    clock = RealClock()
    first, second = (max(clock.suspended() for _ in range(5)) for _ in range(2))
    assert abs(second - first) < SECOND
