"""Builds the real environment for a node, or for a tool that works on its data directory."""

from raftq.base.env import Environment
from raftq.base.env.clock import RealClock
from raftq.base.env.disk import RealDisk
from raftq.base.env.entropy import RealEntropy
from raftq.base.env.machine_info import RealMachineInfo, boot_number
from raftq.base.env.network import RealNetwork
from raftq.base.env.process import RealProcessInfo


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
