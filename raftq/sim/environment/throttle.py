"""Pauses a simulated machine's process, as a CPU limit or a blocking sync on its event loop does.

The simulator's runs on slow hardware (`progress/`) use it.

Rules

1. Callbacks take no virtual time, so a blocking call pauses the process after its callback.
2. While a throttle is in use, nothing else pauses or resumes the machine's process.
"""

import contextvars
from collections.abc import Callable

from raftq.base.ids import Micros
from raftq.sim.environment.hardware import Hardware
from raftq.sim.environment.loop import SimLoop


class CpuThrottle:
    """Pauses whichever process runs on the machine."""

    def __init__(self, loop: SimLoop, machine: Hardware) -> None:
        self._loop = loop
        self._machine = machine
        self._blocked_until = 0
        self._is_between_bursts = False
        self._burst_us = self._gap_us = 0

    def block(self, micros: int) -> None:
        """Pause the process for this long, after any block that has not ended."""
        self._blocked_until = max(self._blocked_until, self._loop.now) + micros
        self._update()
        self._at(self._blocked_until, self._update)

    def start_bursts(self, *, burst_us: int, gap_us: int, after_us: int) -> None:
        """Alternately pause the process for a gap and let it run for a burst."""
        self._burst_us, self._gap_us = burst_us, gap_us
        self._at(self._loop.now + after_us, self._switch)

    def end_bursts(self) -> None:
        self._gap_us = 0

    def _switch(self) -> None:
        self._is_between_bursts = bool(self._gap_us) and not self._is_between_bursts
        self._update()
        if self._gap_us:
            micros = self._gap_us if self._is_between_bursts else self._burst_us
            self._at(self._loop.now + micros, self._switch)

    def _update(self) -> None:
        process = self._machine.process
        must_pause = self._is_between_bursts or self._loop.now < self._blocked_until
        if process is not None and process.is_paused != must_pause:
            (process.pause if must_pause else process.resume)()

    def _at(self, when: int, callback: Callable[[], None]) -> None:
        # In no process's context, or the callback would wait for the process that it resumes.
        self._loop.call_at_us(Micros(when), callback, context=contextvars.Context())
