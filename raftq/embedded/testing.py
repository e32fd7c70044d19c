"""A real cluster whose clock and failures a test controls. The pytest plugin provides it as a fixture."""

import asyncio
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final, Protocol, Self, runtime_checkable

from raftq.base.env.clock import RealClock, mocked_offset
from raftq.base.env.entropy import RealEntropy
from raftq.base.env.network import RealNetwork
from raftq.base.ids import GroupId, Micros
from raftq.base.limits import SECOND
from raftq.base.text.parsing import Duration, parse_duration
from raftq.client.blocking import Client
from raftq.client.environment import RealOutside
from raftq.client.thread_bridge import Bridge
from raftq.embedded.cluster import Cluster
from raftq.embedded.lifecycle import READY_SECONDS, wait_until_ready
from raftq.errors import InvalidArgument

_MAX_ADVANCE_SECONDS: Final = 100 * 365 * 86_400


@runtime_checkable
class _HasLateTicks(Protocol):
    """A state machine whose `next_deadline` may be after its first timer."""

    def first_timer(self) -> int | None: ...


class _ShiftedClock(RealClock):
    """A clock whose wall time can be shifted. A jump in monotonic time would cause elections."""

    offset = 0

    def wall(self) -> Micros:
        return Micros(super().wall() + self.offset)


class ControlledCluster:
    """Three nodes on a private thread, with their files below `data`. Use it in a `with` block.

    Its methods block, and may be called from synchronous and asynchronous tests.
    """

    def __init__(self, *, data: str | Path) -> None:
        self._clock = _ShiftedClock()
        self._cluster = Cluster(3, data=data, clock=self._clock)

    def __enter__(self) -> Self:
        self._bridge = Bridge()  # The private thread and its loop.
        try:
            self._bridge.run(self._start())
        except BaseException:
            self._bridge.stop()
            raise
        return self

    async def _start(self) -> None:
        """Start the cluster without waiting out the first election timeout of each group."""
        starting = asyncio.create_task(self._cluster.start())
        hurried: set[GroupId] = set()
        while not starting.done():
            await asyncio.sleep(0.005)
            hosts = [node.server.host for node in self._cluster.nodes.values()]
            if len(hosts) == len(self._cluster.names):
                for number in set.intersection(*(set(host.groups) for host in hosts)) - hurried:
                    hurried.add(number)
                    group = hosts[number % len(hosts)].groups[number]
                    if not any(host.groups[number].raft.term for host in hosts):
                        for host in hosts:
                            host.groups[number].raft.contact = Micros(0)  # No leader to wait for.
                        group.raft.election_deadline = Micros(0)
                        group.wake_for_maintenance()
        await starting

    def __exit__(self, *_: object) -> None:
        try:
            self._bridge.run(self._cluster.stop())
        finally:
            self._bridge.stop()

    @property
    def url(self) -> str:
        """The URL for clients, in this process or another."""
        return self._cluster.url

    def client(self, **options: Any) -> Client:
        """Return a new `raftq.Client` with these options, whose clock follows `advance`."""
        outside = RealOutside(self._clock, RealNetwork(), RealEntropy())
        return Client(self.url, outside=outside, **options)

    def now(self) -> datetime:
        """Return the cluster's time: the test's own, frozen or not, plus every `advance`."""
        return datetime.fromtimestamp((self._clock.wall() + mocked_offset()) / SECOND, UTC)

    def advance(self, seconds: Duration) -> None:
        """Move the cluster's clock forward, and wait until what became due has taken effect.

        Raises:
            InvalidArgument: `seconds` is negative or more than 100 years.
        """
        seconds = parse_duration(seconds, "seconds")
        if not 0 <= seconds <= _MAX_ADVANCE_SECONDS:
            raise InvalidArgument(f"advance takes 0 seconds to 100 years, not {seconds:g} s")
        self._clock.offset += round(seconds * SECOND)
        target = self._clock.wall()
        self._bridge.run(wait_until_ready("the cluster", lambda: self._behind(target), READY_SECONDS))

    def _behind(self, target: Micros) -> list[str]:
        """Return the groups that have not reached `target` yet."""
        behind = self._cluster.not_ready()
        for node in self._cluster.nodes.values():
            for group in node.server.host.groups.values():
                if node.is_running and group.leading:
                    machine = group.machine
                    due = machine.first_timer() if isinstance(machine, _HasLateTicks) else machine.next_deadline()
                    # Log time, the timestamp of new entries, is the state machine's only clock.
                    if group.raft.log_time() < target or (due is not None and due <= target):
                        behind.append(f"group {group.group} has not reached the new time")
        return behind

    def kill_leader(self, queue: str, *, partition: int = 0) -> str:
        """Crash the node that leads a queue's partition, and return its name after the election.

        A node that was killed earlier is restarted first, so the cluster keeps its quorum.

        Raises:
            QueueNotFound: The queue does not exist.
            InvalidArgument: It has no such partition.
        """
        return self._bridge.run(self._kill_leader(queue, partition))

    async def _kill_leader(self, queue: str, partition: int) -> str:
        async with self._cluster.client() as client:
            partitions = (await client.describe_queue(queue)).partitions
        if partition not in range(len(partitions)):
            raise InvalidArgument(f"queue {queue!r} has no partition {partition!r}")
        group = GroupId(partitions[partition].group)
        await self._restart()
        name = await self._leader(group)
        self._cluster.kill_node(name)
        await self._leader(group)
        return name

    async def _leader(self, group: GroupId) -> str:
        def leaders() -> list[str]:
            return [
                name
                for name, node in self._cluster.nodes.items()
                if node.is_running and node.server.host.groups[group].leading
            ]

        def not_ready() -> list[str]:
            return self._cluster.not_ready() or ([] if leaders() else ["no leader is elected"])

        await wait_until_ready("the cluster", not_ready, READY_SECONDS)
        return leaders()[0]

    def restart(self) -> None:
        """Restart the node that `kill_leader` killed, and wait until it has caught up."""
        self._bridge.run(self._restart())

    async def _restart(self) -> None:
        for name in self._cluster.names:
            if not self._cluster.nodes[name].is_running:
                await self._cluster.start_node(name)
        await self._cluster.ready()
