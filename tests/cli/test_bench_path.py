"""`python -m bench.path`: the usual way of a message, out of what each process has noted."""

from bench.path import STEPS, typical


def message(called, *steps, took=1_000):
    """One that was sent, and its steps, in us from the call."""
    return (called, called + took * 1_000), [
        (called + begin * 1_000, called + end * 1_000, role, step) for begin, end, role, step in steps
    ]


def test_the_typical_path_lists_its_steps_in_time_order():
    usual = [message(at * 2_000_000, (700, 800 + at, "follower", 1), (100, 200, "leader", 0)) for at in range(3)]
    other_way = message(8_000_000, (100, 200, "leader", 0))
    slow = message(10_000_000, (700, 800, "follower", 1), (100, 900, "leader", 0), took=1_900)
    sent, steps = zip(*usual, other_way, slow, strict=True)
    count, rows = typical(list(sent), [step for some in steps for step in some])
    assert count == 3
    assert rows == [(100, 200, "leader", 0), (700, 801, "follower", 1)]


def test_every_timed_function_exists():
    assert all(callable(getattr(owner, name)) for owner, name, _ in STEPS)
