"""Builds the real environment for a node, or for a tool that works on its data directory."""

from raftq.env import Environment
from raftq.env.boot import boot_number
from raftq.env.clock import RealClock
from raftq.env.disk import RealDisk
from raftq.env.entropy import RealEntropy
from raftq.env.machine import RealMachineInfo
from raftq.env.network import RealNetwork
from raftq.env.process import RealProcessInfo


def environment_of(disk: RealDisk) -> Environment:
    """The real clock, network and randomness, with this disk."""
    entropy = RealEntropy()
    return Environment(
        clock=RealClock(),
        disk=disk,
        network=RealNetwork(),
        entropy=entropy,
        boot=boot_number(entropy),
        process=RealProcessInfo(),
        machine=RealMachineInfo(disk.root),
    )
