"""Nothing but its offsets tells a queue that has jumped from one that has not."""

import pytest
from queue_jumps import KINDS, InterruptedRun, JumpingTwins, ignore_offsets
from queue_twins import use_small_steps
from queue_world import check_invariants


def run_twins(seed, steps, monkeypatch):
    ignore_offsets(monkeypatch)
    twins = JumpingTwins(seed)
    for step in range(steps):
        twins.step()
        if step % 5 == 0:
            twins.check()
    twins.jump()
    twins.move()
    twins.finish_steps()
    twins.check()
    for group in twins.groups:
        group.restart()


@pytest.mark.parametrize("seed", range(len(KINDS)))
def test_a_queue_that_jumps_behaves_like_its_twin(seed, monkeypatch):
    run_twins(seed, 120, monkeypatch)


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(100, 146))
def test_a_queue_that_jumps_behaves_like_its_twin_for_long(seed, monkeypatch):
    run_twins(seed, 400, monkeypatch)


def run_in_small_steps(seed, steps, monkeypatch):
    use_small_steps(monkeypatch)
    run = InterruptedRun(seed)
    for _ in range(steps):
        run.step()
        check_invariants(run.copy.group.machine)
    run.finish_steps()
    run.copy.group.restart()


@pytest.mark.parametrize("seed", range(len(KINDS)))
def test_a_jump_may_interrupt_any_work_in_steps(seed, monkeypatch):
    run_in_small_steps(seed, 120, monkeypatch)
