"""Waiting until a condition holds, by polling it.

A module that often waits with the same limits binds them with `functools.partial`. Code that runs
outside pytest, such as the scripts that old releases run, cannot import this module.
"""

import asyncio
import inspect
import time


def until(condition, *, seconds=60, every=0.05, holds=bool):
    """Call `condition` every `every` seconds, and return its first value that `holds` accepts.

    Raises: AssertionError after `seconds`, with the condition and its last value.
    """
    deadline = time.monotonic() + seconds
    while True:
        value = condition()
        if holds(value):
            return value
        if time.monotonic() >= deadline:
            raise _timed_out(condition, seconds, f"its last value was {value!r}")
        time.sleep(every)


async def until_async(condition, *, seconds=60, every=0.05, holds=bool):
    """Like `until`, by the clock of the running loop, which may be simulated.

    If `condition` returns a coroutine, the value is that coroutine's result.
    """
    last_seen = "it never returned"
    try:
        async with asyncio.timeout(seconds) as timeout:
            while True:
                value = condition()
                if inspect.iscoroutine(value):
                    value = await value
                if holds(value):
                    return value
                last_seen = f"its last value was {value!r}"
                await asyncio.sleep(every)
    except TimeoutError:
        if not timeout.expired():
            raise  # The condition itself raised it.
        raise _timed_out(condition, seconds, last_seen) from None


def _timed_out(condition, seconds, last_seen):
    return AssertionError(f"waited {seconds} s for `{name_of(condition)}`; {last_seen}")


def name_of(condition):
    name = getattr(condition, "__name__", repr(condition))
    if name == "<lambda>":
        return " ".join(inspect.getsource(condition).split())
    return name
