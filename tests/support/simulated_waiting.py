"""Waiting until a condition holds, by running a simulated loop."""

from raftq.base.limits import SECOND
from raftq.sim.environment.virtual_loop import SimulationError
from support.waiting import name_of


def run_until(loop, condition, seconds):
    """Raises: SimulationError, which names the condition, so that the waits of one test can be told apart."""
    try:
        loop.run_until_true(condition, limit=int(seconds * SECOND))
    except SimulationError as error:
        error.add_note(f"while waiting for `{name_of(condition)}`")
        raise
