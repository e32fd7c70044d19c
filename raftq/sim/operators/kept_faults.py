"""Corrupts and removes a simulated replica's kept files, and crashes nodes while those files change.

Kept files store old messages that are still needed after the Raft log has been truncated past them.

The files of any number of nodes may be damaged, as long as some disk still has each needed message.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Final

from raftq.log.host import Group
from raftq.log.host.identity import group_directory
from raftq.log.storage.kept.kept_format import MANIFEST, file_name
from raftq.sim.deployment.sim_cluster import SimCluster
from raftq.sim.environment.sim_disk import SimDisk

DAMAGE: Final = ("flip", "flip", "zeros", "truncation", "removal", "removal of all")
FAULTS_MAX: Final = 3
POLL_SECONDS: Final = 0.004
MANIFEST_ONE_IN: Final = 4


class KeptFaults:
    """Injects these faults beside those of a run's plan."""

    def __init__(self, cluster: SimCluster, choose: random.Random, crash: Callable[[str], bool]) -> None:
        self.counters: Counter[str] = Counter()
        self._cluster = cluster
        self._choose = choose
        self._crash = crash

    def begin(self, seconds: float) -> None:
        """Inject a few faults within this time."""
        loop, choose = self._cluster.loop, self._choose
        for _ in range(choose.randint(1, FAULTS_MAX)):
            fault = choose.choice((self._damage_one, self._crash_at_change))
            task = loop.create_task(fault(choose.random() * seconds))
            loop.call_later(seconds, task.cancel)

    async def _crash_at_change(self, after: float) -> None:
        await asyncio.sleep(after)
        node = self._choose.choice(self._cluster.nodes)
        disk = self._cluster.machine(node).disk

        def names() -> list[str]:
            return [path for path in disk.paths() if MANIFEST in path]

        for _ in range(self._choose.randint(1, 3)):
            before = names()
            while names() == before:  # noqa: ASYNC110 - no event announces that.
                await asyncio.sleep(POLL_SECONDS)
        await asyncio.sleep(self._choose.random() * 3 * POLL_SECONDS)
        self._try_crash(node)

    def _try_crash(self, node: str) -> None:
        if node in self._cluster.serving() and self._crash(node):
            self.counters["kept crashes"] += 1

    async def _damage_one(self, after: float) -> None:
        await asyncio.sleep(after)
        node, replica = await self.victim()
        self.damage(node, replica, self._choose.choice(DAMAGE))
        if not self._choose.randrange(3):
            self._try_crash(node)

    async def victim(self) -> tuple[str, Group]:
        """Wait for a replica that has kept files, favouring leaders."""
        while not (candidates := self._candidates()):  # noqa: ASYNC110
            await asyncio.sleep(10 * POLL_SECONDS)
        leaders = [each for each in candidates if each[1].leading]
        return self._choose.choice(candidates + leaders)

    def _candidates(self) -> list[tuple[str, Group]]:
        return [
            (node, replica)
            for node, server in self._cluster.servers.items()
            for replica in server.host.groups.values()
            if replica.log.kept.files.files
        ]

    def damage(self, node: str, replica: Group, kind: str) -> None:
        """Damage the replica's kept files, unless one has the last copy of a message."""
        choose = self._choose
        names = [*map(file_name, replica.log.kept.files.files), MANIFEST]
        if kind != "removal of all":
            names = [choose.choice(names[:-1]) if choose.randrange(MANIFEST_ONE_IN) else MANIFEST]
        paths = [f"{group_directory(replica.group)}/{name}" for name in names]
        if done := self._cluster.damage(node, partial(_damage_files, paths, kind), choose):
            self._cluster.loop.record(done, node)
            self.counters["kept corruptions"] += 1


def _damage_files(paths: list[str], kind: str, disk: SimDisk, choose: random.Random) -> str:
    for path in paths:
        if path not in disk.paths() or not (size := len(disk.contents(path))):
            continue
        position = choose.randrange(size)
        if kind == "flip":
            disk.flip_bit(path, position, choose.randrange(8))
        elif kind == "zeros":
            disk.zero(path, position, choose.randint(position + 1, size))
        elif kind == "truncation":
            disk.truncate(path, position)
        else:
            disk.lose_file(path)
    return f"rot: {kind} in {', '.join(paths)}"
