"""The client's environment: clock, network and randomness, which the simulator replaces."""

from dataclasses import dataclass, field
from typing import Protocol

from raftq.base.env import Clock, Entropy, Network, ProcessInfo, ambient
from raftq.base.env.clock import RealClock
from raftq.base.env.entropy import RealEntropy
from raftq.base.env.network import RealNetwork
from raftq.base.env.process import RealProcessInfo

SECOND_US = 1_000_000


class Outside(Protocol):
    """The clock, network and randomness of a client: an `Environment` without a disk.

    A node's real or simulated environment satisfies it.
    """

    @property
    def clock(self) -> Clock: ...

    @property
    def network(self) -> Network: ...

    @property
    def entropy(self) -> Entropy: ...


@dataclass(frozen=True, slots=True)
class RealOutside:
    """This machine's clock, network and randomness."""

    clock: Clock
    network: Network
    entropy: Entropy
    process: ProcessInfo = field(default_factory=RealProcessInfo)


def real_outside() -> RealOutside:
    return RealOutside(RealClock(), RealNetwork(), RealEntropy())


def default_outside() -> Outside:
    """Return the environment of the calling process: this machine's, or a simulated one's."""
    return ambient.simulated_environment() or real_outside()


def process_of(outside: Outside) -> ProcessInfo | None:
    """Return the environment's description of its process, or None if it has none."""
    return getattr(outside, "process", None)
