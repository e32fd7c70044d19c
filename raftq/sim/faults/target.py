"""The interface through which the simulator's fault injector (the nemesis) acts on a cluster."""

import random
from collections.abc import Callable, Sequence
from typing import Protocol

from raftq.base.ids import GroupId, Micros
from raftq.sim.environment.network import Fabric
from raftq.sim.faults.lost_end import LogEnd


class FaultTarget(Protocol):
    """The operations through which the nemesis injects faults."""

    @property
    def nodes(self) -> Sequence[str]:
        """The servers, up or down."""

    @property
    def clients(self) -> Sequence[str]:
        """The client hosts. The nemesis cuts them off and freezes them, but never kills them."""

    @property
    def fabric(self) -> Fabric: ...

    def leader(self) -> str | None:
        """The leader of some group, if there is one."""

    def kill(self, node: str) -> None:
        """Kill the node's process, as SIGKILL does. The page cache survives, and the kernel closes its connections."""

    def stop(self, node: str) -> None:
        """Begin a graceful shutdown, which ends the node's process."""

    def is_up(self, node: str) -> bool: ...

    def power_loss(self, node: str) -> None:
        """Stop the machine. Its peers are not notified, and unsynced data may be lost."""

    def restart(self, node: str) -> None: ...

    def pause(self, node: str) -> None: ...

    def resume(self, node: str) -> None: ...

    def freeze_client(self, host: str) -> Callable[[], None] | None:
        """Pause the host's process, if one is running, and return the function that resumes it."""

    def stall_syncs(self, node: str, duration: Micros) -> None:
        """Delay the next sync of the node's disk by `duration`."""

    def stall_repair(self, node: str, duration: Micros) -> None:
        """Delay the next sync of a patch and of a kept file, which hold what a replica fetches."""

    def fail_syncs(self, node: str) -> None:
        """Fail all syncs with EIO from now on. The node stops at the first failure."""

    def fail_next_sync(self, node: str) -> None:
        """Fail only the next sync with EIO, which stops the node."""

    def heal_syncs(self, node: str) -> None:
        """Let syncs succeed again, and restart the node if it has stopped."""

    def fill_disk(self, node: str) -> None: ...

    def empty_disk(self, node: str) -> None: ...

    def replace_disk(self, node: str) -> None:
        """Restart the node with an empty disk, and request its replacement under the same name.

        Nothing happens if earlier faults have left the last copy of something on that disk.
        """

    def queue_groups(self) -> Sequence[GroupId]: ...

    def hosts_of(self, group: GroupId) -> Sequence[str]: ...

    def watch_compaction(self, node: str, group: GroupId) -> Callable[[], bool]:
        """Return a function that tells whether the node would need a snapshot, had it stopped now."""

    def corrupt(self, node: str, choose: random.Random) -> str:
        """Corrupt a file of the node, running or not. Return a description for the trace."""

    def corrupt_state(self, node: str, choose: random.Random) -> str:
        """Like `corrupt`, for the snapshots and the small files of a replica."""

    def watch_end(self, node: str, choose: random.Random) -> LogEnd | None:
        """Begin to watch the log of one of the node's running replicas of queue groups, if it has any."""

    def is_running(self, node: str, end: LogEnd) -> bool:
        """Whether the watched replica runs, on a disk that has room and can be read."""

    def lose_end(self, node: str, end: LogEnd, choose: random.Random) -> str:
        """Cut the log of a node that is down, if its group can do without it. Return a description for the trace."""

    def fail_reads(self, node: str, part: str) -> None:
        """Fail reads with EIO in the files whose paths contain `part`."""

    def heal_reads(self, node: str) -> None: ...

    def jump_wall(self, node: str, by: Micros) -> None: ...

    def set_clock_rate(self, node: str, rate: int) -> None:
        """Set the node's clock rate, in parts per million of true speed."""
