"""The clocks and randomness of the calling process, for code that is given no `Environment`.

Tasks are declared at import and called from anywhere, so nothing can hand them an environment. The simulator
stores one in the context of each of its processes. Elsewhere these functions are the standard library's, and so
follow freezegun and time-machine, as an application's tests expect.
"""

import random
import secrets
import time
from contextvars import Context, ContextVar
from typing import Final, NamedTuple

from raftq.base.env import Environment

_SECOND_US: Final = 1_000_000
_UNIFORM_STEPS: Final = 2**53


class _SimulatedProcess(NamedTuple):
    environment: Environment
    context: Context


_simulated: Final = ContextVar[_SimulatedProcess | None]("raftq_simulated", default=None)


def simulate(context: Context, environment: Environment) -> None:
    """Give `environment` to all code that runs in a copy of `context`."""
    context.run(_simulated.set, _SimulatedProcess(environment, context))


def simulated_environment() -> Environment | None:
    process = _simulated.get()
    return None if process is None else process.environment


def is_simulated() -> bool:
    """Return whether the caller runs in the simulator, which has one event loop and no threads."""
    return _simulated.get() is not None


def empty_context() -> Context:
    """Return a context without the caller's variables. Work in a bare `Context` would outlive a simulated kill."""
    process = _simulated.get()
    return Context() if process is None else process.context.copy()


def wall_seconds() -> float:
    """Return the seconds since 1970."""
    process = _simulated.get()
    return time.time() if process is None else process.environment.clock.wall() / _SECOND_US


def monotonic_seconds() -> float:
    process = _simulated.get()
    if process is None:
        return time.monotonic()
    return process.environment.clock.monotonic() / _SECOND_US


def random_hex(size: int) -> str:
    """Return `size` bytes that nobody can guess, in hexadecimal."""
    process = _simulated.get()
    if process is None:
        return secrets.token_hex(size)
    return process.environment.entropy.bits(8 * size).to_bytes(size).hex()


def uniform(low: float, high: float) -> float:
    """Return a random number between `low` and `high`, for jitter."""
    process = _simulated.get()
    if process is None:
        return random.uniform(low, high)
    return low + (high - low) * process.environment.entropy.below(_UNIFORM_STEPS) / _UNIFORM_STEPS
