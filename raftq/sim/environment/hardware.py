"""A simulated machine: the state that outlives its processes, and the faults that hit it.

Rules

1. A machine keeps one clock and one disk, and runs one process at a time. Each start creates a new
   process with its own network interface and entropy.
2. One machine's random draws do not affect another's.
"""

import contextvars
from collections.abc import Callable
from dataclasses import dataclass

from raftq.base.env import Environment, FileSystem, ThreadTimes, ambient
from raftq.base.ids import Micros
from raftq.sim.environment.entropy import SimEntropy, generator
from raftq.sim.environment.sim_disk import SimDisk
from raftq.sim.environment.sim_network import Fabric
from raftq.sim.environment.sim_process import Process
from raftq.sim.environment.virtual_loop import MICROS, SimLoop

RATE_ONE = 1_000_000

NO_OFFSET = Micros(0)
EPOCH = Micros(1_800_000_000 * RATE_ONE)
"""The wall time at which every simulation starts, in January 2027."""

UPTIME_US_MAX = 3_600 * MICROS
WALL_ERROR_US_MAX = 50_000
RATE_ERROR_MAX = 200
SYNC_US_MIN = 150
SYNC_US_MAX = 2_000
"""Each machine draws its own clock errors and sync latency from these ranges."""

_DISK = FileSystem("simulated", is_volatile=False)


class SimClock:
    """The `Clock` of one machine. It outlives the machine's processes.

    `monotonic` never goes back, even when the rate changes. The rate is in parts per million (500,000
    is half speed) and affects only clock readings: the loop's timers still run on virtual time, as a
    real machine's timers stay close to real time.
    """

    def __init__(
        self, loop: SimLoop, *, offset: Micros = NO_OFFSET, wall_offset: Micros = NO_OFFSET, rate: int = RATE_ONE
    ) -> None:
        assert offset >= 0, "a monotonic clock does not begin below zero"
        assert rate > 0, "the rate must be positive"
        self._loop = loop
        self._base = offset
        self._base_now = loop.now
        self.rate = rate
        self._read_at, self._reading = loop.now, offset
        """The last reading. A node reads its clock many times in one instant."""
        self._wall_offset = EPOCH + wall_offset - offset

    def monotonic(self) -> Micros:
        now = self._loop.now
        if now != self._read_at:
            self._read_at = now
            self._reading = Micros(self._base + (now - self._base_now) * self.rate // RATE_ONE)
        return self._reading

    def wall(self) -> Micros:
        return Micros(self.monotonic() + self._wall_offset)

    def set_rate(self, rate: int) -> None:
        """From now on the clocks run at `rate` millionths of true speed."""
        assert rate > 0, "the rate must be positive"
        self._base = self.monotonic()
        self._base_now = self._loop.now
        self.rate = rate

    def jump_wall(self, by: Micros) -> None:
        """Set the wall clock forward, or back if `by` is negative."""
        self._wall_offset += by


class Hardware:
    """The machine `name`. With `host`, it shares that network host, and its power supply, with others."""

    def __init__(self, loop: SimLoop, fabric: Fabric, name: str, *, seed: int, host: str = "") -> None:
        choose = generator(seed, "hardware", name)
        self.name = name
        self.host = host or name
        self.machine = SimMachineInfo(kernel=self.host)
        self.starts = 0
        self.boot = 1
        """The boot number. A power loss increments it; killing the process does not."""
        self.process: Process | None = None
        self.clock = SimClock(
            loop,
            offset=Micros(choose.randrange(UPTIME_US_MAX)),
            wall_offset=Micros(choose.randint(-WALL_ERROR_US_MAX, WALL_ERROR_US_MAX)),
            rate=RATE_ONE + choose.randint(-RATE_ERROR_MAX, RATE_ERROR_MAX),
        )
        self.disk = SimDisk(
            loop.call_after,
            SimEntropy(seed, "disk", name),
            sync_delay=Micros(choose.randint(SYNC_US_MIN, SYNC_US_MAX)),
        )
        self._loop = loop
        self._fabric = fabric
        self._seed = seed

    @property
    def is_up(self) -> bool:
        """Whether a process exists, even a paused one."""
        return self.process is not None

    def start(self) -> tuple[Process, Environment]:
        """Boot if necessary, and create a new process with its environment."""
        assert self.process is None, f"{self.name} is already running"
        self.starts += 1
        self._fabric.power_on(self.host)
        self.process = Process(self._loop, self.name)
        environment = Environment(
            clock=self.clock,
            disk=self.disk,
            network=self._fabric.network(self.host, self.process),
            entropy=SimEntropy(self._seed, "process", self.name, str(self.starts)),
            boot=self.boot,
            process=SimProcessInfo(self.name, self.starts),
            machine=self.machine,
        )
        ambient.simulate(self.process.context, environment)
        return self.process, environment

    def kill(self) -> None:
        """Kill the process. The kernel and the page cache survive."""
        process = self._ended()
        self._fabric.process_killed(process)
        self.disk.kill()

    def power_loss(self) -> None:
        """Stop the machine. Its peers are not notified, and unsynced data may be lost."""
        if self.process is not None:
            self._ended()
        self._fabric.power_off(self.host)
        self.disk.power_loss()
        self.boot += 1

    def pause(self) -> None:
        assert self.process is not None, f"{self.name} is down"
        self.process.pause()

    def resume(self) -> None:
        assert self.process is not None, f"{self.name} is down"
        self.process.resume()

    def _ended(self) -> Process:
        process = self.process
        assert process is not None, f"{self.name} is down already"
        self.process = None
        process.kill()
        return process


@dataclass
class SimMachineInfo:
    """What a simulated machine says about itself. It changes nothing in how the machine behaves."""

    kernel: str | None
    file_system: FileSystem | None = _DISK
    is_kernel_masked: bool = False


@dataclass(frozen=True)
class SimProcessInfo:
    """Describes a simulated process. Its id is the number of its machine's starts; its memory is not simulated."""

    machine: str
    start: int

    def host(self) -> str:
        return self.machine

    def pid(self) -> int:
        return self.start

    def program(self) -> str:
        return ""

    def next_serial(self) -> int:
        return 0

    def resident_bytes(self) -> int:
        return 0

    def thread_times(self) -> ThreadTimes:
        return ThreadTimes(0, 0)


class CpuThrottle:
    """Pauses whichever process runs on the machine.

    The simulator's runs on slow hardware (`progress/`) use it.

    Rules

    1. Callbacks take no virtual time, so a blocking call pauses the process after its callback.
    2. While a throttle is in use, nothing else pauses or resumes the machine's process.
    """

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
