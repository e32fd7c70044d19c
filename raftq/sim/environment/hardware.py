"""A simulated machine: the state that outlives its processes, and the faults that hit it.

Rules

1. A machine keeps one clock and one disk, and runs one process at a time. Each start creates a new
   process with its own network interface and entropy.
2. One machine's random draws do not affect another's.
"""

from dataclasses import dataclass

from raftq.base.env import Environment, FileSystem, ThreadTimes, ambient
from raftq.base.ids import Micros
from raftq.sim.environment.clock import RATE_ONE, SimClock
from raftq.sim.environment.disk import SimDisk
from raftq.sim.environment.entropy import SimEntropy, generator
from raftq.sim.environment.loop import MICROS, SimLoop
from raftq.sim.environment.network import Fabric
from raftq.sim.environment.process import Process

UPTIME_US_MAX = 3_600 * MICROS
WALL_ERROR_US_MAX = 50_000
RATE_ERROR_MAX = 200
SYNC_US_MIN = 150
SYNC_US_MAX = 2_000
"""Each machine draws its own clock errors and sync latency from these ranges."""

_DISK = FileSystem("simulated", is_volatile=False)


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
