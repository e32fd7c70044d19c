"""Restarts the primary, and takes it back in time by a forced recovery or a rollback.

Each way back is a context manager. The primary returns to the moment at which its block began, so what clients do
in the block is lost.
"""

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Final, Generic, NamedTuple, Protocol, TypeVar

from raftq.base.ids import GroupId
from raftq.broker.server.replicas import floors
from raftq.log.host.identity import group_directory
from raftq.sim.copies.recorded_clients import Findings
from raftq.sim.operators.mistakes import RUNBOOK_SECONDS
from raftq.sim.operators.recovery_runbooks import offline, recover_cluster, recover_groups
from raftq.sim.operators.site import Files, SimSite

_REPLICATION_SECONDS: Final = 0.5
"""After this long without a call, every running replica has all entries."""


Moment = TypeVar("Moment")


class RevertibleRecord(Protocol[Moment]):
    """What clients have done, which goes back with the primary."""

    present: Moment

    def groups(self) -> list[int]:
        """The group of each partition."""

    def go_back(self, moment: Moment) -> None: ...

    def go_back_in_group(self, moment: Moment, group: int) -> None: ...


class DirectoryCopy(NamedTuple, Generic[Moment]):
    """The data directories by host, and the moment at which they were copied."""

    directories: dict[str, Files]
    moment: Moment


class SickPrimary(Generic[Moment]):
    """The operator of the primary's machines. Every method may raise ViolationError."""

    def __init__(
        self, site: SimSite, record: RevertibleRecord[Moment], findings: Findings, choose: random.Random
    ) -> None:
        self._site = site
        self._record = record
        self._findings = findings
        self._choose = choose

    async def settle(self) -> None:
        """Wait until every node has all that was confirmed."""
        await self._site.until("a settled primary", self._site.is_settled)
        await asyncio.sleep(_REPLICATION_SECONDS)

    async def restart(self) -> None:
        """Restart one of the running nodes, or all of them."""
        self._findings.count("restarts")
        running = sorted(self._site.servers)
        hosts = self._choose.choice((running, [self._choose.choice(running)]))
        for host in hosts:
            end = self._choose.choice((self._site.kill, self._site.power_loss))
            end(host)
        self._site.start(*hosts)
        await self._site.until("a restart", lambda: sorted(self._site.servers) == running)

    @asynccontextmanager
    async def rollback(self, *, is_marked: bool = False) -> AsyncIterator[None]:
        """Copy all data directories, and restore them after the block."""
        copy = await self.copy_directories()
        yield
        await self.restore_directories(copy, is_marked=is_marked)

    async def copy_directories(self) -> DirectoryCopy[Moment]:
        """Copy all data directories while the nodes are stopped."""
        site = self._site
        for host in site.nodes:
            await site.stop(host)
        copy = DirectoryCopy({host: site.copy(host) for host in site.nodes}, self._record.present)
        site.start(*site.nodes)
        await self.settle()
        return copy

    async def restore_directories(self, copy: DirectoryCopy[Moment], *, is_marked: bool) -> None:
        """With `is_marked`, run `raftq cluster restored` on each node before they start."""
        site = self._site
        self._findings.count("rollbacks")
        site.kill(*site.nodes)
        self._record.go_back(copy.moment)
        for host, files in copy.directories.items():
            site.restore(host, files)
            if is_marked:
                await offline(site.machine(host), lambda environment: floors.mark_restored([environment]))
        site.start(*site.nodes)
        await self.settle()

    @asynccontextmanager
    async def group_recovery(self) -> AsyncIterator[None]:
        """Stop a node. After the block the others lose one group, which is recovered from that node."""
        site = self._site
        moment = self._record.present
        stale, others = await self._leave_one_behind()
        yield
        self._findings.count("recoveries of a group")
        group = GroupId(self._choose.choice(self._record.groups()))
        site.kill(*others)
        self._record.go_back_in_group(moment, group)
        directory = f"{group_directory(group)}/"
        for host in others:
            files = site.copy(host).items()
            site.restore(host, {path: data for path, data in files if not path.startswith(directory)})
        await offline(site.machine(stale), partial(recover_groups, groups=[group], rejoins=False))
        site.start(*site.nodes)
        await self.settle()

    @asynccontextmanager
    async def cluster_recovery(self) -> AsyncIterator[None]:
        """Stop a node. After the block the others lose their disks, and the operator follows the runbook."""
        site = self._site
        moment = self._record.present
        stale, others = await self._leave_one_behind()
        yield
        self._findings.count("recoveries of the cluster")
        site.kill(*others)
        self._record.go_back(moment)
        for host in others:
            site.restore(host, {})
        runbook = recover_cluster(site, site.machine("operator"), survivors=[stale], lost=others)
        following = site.loop.create_task(runbook)

        def is_done() -> bool:
            site.start(*(host for host in others if host in site.exits))  # Their service managers.
            return following.done()

        await site.until("the runbook to end", is_done, seconds=RUNBOOK_SECONDS)
        following.result()
        await self.settle()

    async def _leave_one_behind(self) -> tuple[str, list[str]]:
        """Stop a node that has everything so far. Return it, and the other nodes."""
        await self.settle()
        stale = self._choose.choice(self._site.nodes)
        await self._site.stop(stale)
        return stale, [host for host in self._site.nodes if host != stale]
