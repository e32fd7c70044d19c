"""Nothing that clients can see tells a queue that was moved from one that was not."""

import pytest
from queue_twins import QUEUE_KINDS, MovingTwins, use_same_draws, use_small_steps


def run_twins(seed, steps, monkeypatch):
    use_same_draws(monkeypatch)
    if seed % 3:
        use_small_steps(monkeypatch)
    twins = MovingTwins(seed)
    for step in range(steps):
        twins.step()
        if step % 5 == 0:
            twins.check()
    twins.move()
    twins.check()
    for group in twins.groups:
        group.restart()


@pytest.mark.parametrize("seed", range(len(QUEUE_KINDS)))
def test_a_queue_that_moves_behaves_like_its_twin(seed, monkeypatch):
    run_twins(seed, 100, monkeypatch)


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(100, 400))
def test_a_queue_that_moves_behaves_like_its_twin_for_long(seed, monkeypatch):
    run_twins(seed, 400, monkeypatch)
