"""Kills and restarts a leader during the demo, and compares the replicas at the end."""

import asyncio
import time
from typing import Final

from raftq.base.ids import GroupId
from raftq.base.wire import operations as ops
from raftq.client.client import AsyncClient
from raftq.client.ports import real_outside
from raftq.client.transport.routing import Router
from raftq.client.transport.url import parse_url
from raftq.embedded.launcher.processes import Processes
from raftq.errors import NoQuorum, RaftqError

DOWN_SECONDS: Final = 2.0
"""The killed node's downtime: long enough for a failover, and for it to fall behind."""

COMPARE_SECONDS: Final = 30.0
_POLL_SECONDS: Final = 0.1


async def kill_leader(processes: Processes, client: AsyncClient, queue: str, partition: int) -> tuple[str, float]:
    """Kill the partition's leader. Returns its name and the time, in monotonic seconds."""
    while True:
        found = await client.describe_queue(queue)
        leader = found.partitions[partition].leader
        if leader is not None:
            killed_at = time.monotonic()
            processes.kill(leader)
            return leader, killed_at
        await asyncio.sleep(_POLL_SECONDS)


async def restart_later(processes: Processes, name: str) -> None:
    """Restart the killed node after `DOWN_SECONDS`."""
    await asyncio.sleep(DOWN_SECONDS)
    processes.start_node(name)


class ReplicaDigests:
    """Compares the replicas' state digests, which it requests from each node directly."""

    def __init__(self, processes: Processes) -> None:
        outside = real_outside()
        self._routers = {
            name: Router(outside, parse_url(processes.url_of(name)), "raftq-demo") for name in processes.names
        }

    async def are_equal(self) -> bool:
        """Whether all replicas of all groups reach the same state; waits for those that lag."""
        try:
            async with asyncio.timeout(COMPARE_SECONDS):
                groups = await self._groups()
                for group in groups:
                    while not await self._agree(group):  # noqa: ASYNC110
                        await asyncio.sleep(_POLL_SECONDS)
        except TimeoutError, RaftqError:
            return False
        finally:
            for router in self._routers.values():
                await router.close()
        return True

    async def _groups(self) -> list[int]:
        first = next(iter(self._routers.values()))
        groups = (await first.call(ops.STATUS(), COMPARE_SECONDS))["groups"]
        if not groups:
            raise NoQuorum("the node has no groups")
        return [group["group"] for group in groups]

    async def _agree(self, group: int) -> bool:
        found = [
            await router.call(ops.DIGEST(group=GroupId(group)), COMPARE_SECONDS) for router in self._routers.values()
        ]
        return all(each == found[0] for each in found[1:])
