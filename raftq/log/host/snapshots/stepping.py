"""Runs long work in short steps, between the event loop's other callbacks.

Digesting or loading a large state takes seconds. In one piece it would hold up the heartbeats of every
group on the node, and cause elections.
"""

from asyncio import AbstractEventLoop
from collections.abc import Callable, Generator, Iterator
from typing import Any, Final

from raftq.base.env import Clock

_ITERATION_US: Final = 2_000
_ITERATION_STEPS: Final = 64
"""After either limit the work continues in the next iteration of the loop."""


class Stepper:
    """Runs generators that yield after each step."""

    def __init__(self, loop: AbstractEventLoop, clock: Clock) -> None:
        self._loop = loop
        self._clock = clock

    def run(
        self,
        steps: Generator[Any, None, Any] | Iterator[None],
        done: Callable[[Any], None] = lambda _: None,
        failed: Callable[[Exception], None] | None = None,
    ) -> None:
        """Run `steps` to their end, starting at once, so that short work ends before this returns.

        `done` gets the generator's result, and `failed` its exception. Without `failed`, the exception
        is raised: to the caller at first, and to the event loop in later iterations.
        """
        until = self._clock.monotonic() + _ITERATION_US
        try:
            for _ in range(_ITERATION_STEPS):
                next(steps)
                if self._clock.monotonic() >= until:
                    break
        except StopIteration as end:
            result = end.value
        except Exception as error:
            if failed is None:
                raise
            failed(error)
            return
        else:
            self._loop.call_soon(self.run, steps, done, failed)
            return
        done(result)  # This is outside the `try`, so that its own errors do not go to `failed`.
