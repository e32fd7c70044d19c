"""What the coordinator of a load exchanges with its generators.

A generator speaks only to reply. It answers `Collect` and `Stop` with `Outcome`, and the other requests
with `Progress`. Once it has failed, it answers with the error.
"""

import asyncio
import math
import pickle
import struct
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, Protocol

from raftq.bench.load.meter import Ledger, Strain, Tally
from raftq.bench.load.workload import Workload
from raftq.client.client import DEFAULT_TIMEOUT, AsyncClient
from raftq.errors import ConnectionFailed

_LENGTH: Final = struct.Struct("<Q")


@dataclass(frozen=True, slots=True)
class Target:
    """How to reach a cluster. The URL and the options may hold secrets."""

    url: str = field(repr=False)
    timeout: float = DEFAULT_TIMEOUT
    options: Mapping[str, Any] = field(default_factory=dict, repr=False)
    """Other arguments of `AsyncClient`."""

    def client(self) -> AsyncClient:
        return AsyncClient(self.url, timeout=self.timeout, **self.options)


class Share(NamedTuple):
    """The work of generator `number` of `count`.

    The load's producers are numbered first, then its consumers, and then a filler for each queue.
    """

    workload: Workload
    target: Target
    queues: tuple[str, ...]
    number: int
    count: int  # type: ignore[assignment]  # Shadows tuple.count.

    @property
    def producers(self) -> range:
        return self._part(range(self.workload.all_producers), range(self._sending_generators()))

    @property
    def consumers(self) -> range:
        first = self.workload.all_producers
        receiving = range(min(self._sending_generators(), self.count - 1), self.count)
        return self._part(range(first, first + self.workload.all_consumers), receiving)

    @property
    def fillers(self) -> range:
        workload = self.workload
        first = workload.all_producers + workload.all_consumers
        needed = 0 if workload.is_catch_up else min(workload.queues, workload.backlog)
        return self._part(range(first, first + needed), range(self.count))

    def _sending_generators(self) -> int:
        """About half. The others receive, because busy producers would starve consumers beside them."""
        workload = self.workload
        wanted = max((self.count + 1) // 2, self.count - workload.all_consumers)
        return min(wanted, workload.all_producers)

    def _part(self, numbers: range, generators: range) -> range:
        if self.number not in generators:
            return range(0)
        return numbers[generators.index(self.number) :: len(generators)]


class Poll(NamedTuple):
    """Asks for the figures since the last `Progress`."""


class Measure(NamedTuple):
    """Sets the measured time, on the coordinator's clock. What is not known yet is infinite."""

    begin: float = math.inf
    """Paused consumers resume then."""
    end: float = math.inf
    """The producers stop then."""
    timed_from: float = math.inf
    """Messages that are scheduled from then on have their latency measured, even before `begin`."""


class Start(NamedTuple):
    """Starts the producers of a generator that is ready, or starts them again."""

    at: float
    """On the coordinator's clock."""
    measure: Measure


class Pause(NamedTuple):
    """Pauses the consumers until the measured time begins."""


class Fill(NamedTuple):
    """Stores the backlog at full speed. The generator is ready again once it has stored its part."""


class Collect(NamedTuple):
    """Asks for the outcome so far."""


class Stop(NamedTuple):
    """Closes the consumers, asks for the outcome, and ends the generator."""


class Progress(NamedTuple):
    """A generator's state, and its latest figures."""

    tally: Tally
    is_ready: bool
    """It has connected, and is not storing a backlog."""
    has_sent: bool
    """Its producers have finished, and each of their messages has a result."""


class Outcome(NamedTuple):
    """What a generator has seen since it began. `tally` has only what no `Progress` had."""

    tally: Tally
    ledger: Ledger
    strain: Strain


class Channel(Protocol):
    """Carries picklable objects. Its methods raise ConnectionFailed if the other end is gone."""

    async def send(self, message: object) -> None: ...

    async def receive(self) -> Any: ...


Launcher = Callable[[Sequence[Share]], AbstractAsyncContextManager[Sequence[Channel]]]
"""Runs `generator.generate` for each share, and ends the generators at the end of the block."""


class StreamChannel:
    """A channel over a pair of streams. It unpickles what arrives, so the other end must be trusted."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    async def send(self, message: object) -> None:
        data = pickle.dumps(message)
        if self._writer.is_closing():
            raise _gone()
        try:
            self._writer.write(_LENGTH.pack(len(data)) + data)
            await self._writer.drain()
        except OSError as error:
            raise _gone() from error

    async def receive(self) -> Any:
        try:
            (length,) = _LENGTH.unpack(await self._reader.readexactly(_LENGTH.size))
            data = await self._reader.readexactly(length)
        except (EOFError, OSError) as error:
            raise _gone() from error
        return pickle.loads(data)  # noqa: S301 - it comes from our own process.


def _gone() -> ConnectionFailed:
    return ConnectionFailed("a generator of the load has ended early, so there is no result")
