"""Simulates an operator's mistakes, such as cloning or rolling back a disk, each with the manual's remedy.

Each begins and ends with a stable cluster, and runs under load. No message may be lost whenever a
surviving member is able to detect the mistake.
"""

import asyncio
import itertools
import random
from collections.abc import Sequence
from typing import Final

from raftq.base.env import Environment
from raftq.broker.server.replicas.relocation import relocate
from raftq.client.client import AsyncClient
from raftq.log.host import Member
from raftq.sim.checks.log_time import BRIEF_US_MAX
from raftq.sim.checks.replication import ViolationError
from raftq.sim.deployment.cluster import PEER_PORT
from raftq.sim.environment.loop import MICROS
from raftq.sim.faults import clock_jumps
from raftq.sim.operators.recovering import offline, recover_cluster, recover_groups, report
from raftq.sim.operators.site import Files, SimSite
from raftq.sim.operators.site_load import QUEUE, SiteLoad

MISTAKES: Final = ("clone", "roll_back", "wipe", "recover", "jump_all")

QUORUM_NODES: Final = 3
"""With fewer, a cluster cannot work without one of its nodes."""

RUNBOOK_SECONDS: Final = 200

ANNOUNCE_SECONDS: Final = 0.5
"""The time within which peers learn of a write."""


class OperatorMistakes:
    """One method for each of `MISTAKES`."""

    def __init__(self, site: SimSite, load: SiteLoad, choose: random.Random) -> None:
        self._site = site  # The cluster's machines.
        self._load = load
        self._choose = choose
        self._numbers = itertools.count(1)

    async def settle(self) -> None:
        await self._site.until("a settled cluster", self._site.is_settled)
        await self._site.call("finished changes", lambda client: client.cluster.wait())
        await self._site.until("a settled cluster", self._site.is_settled)

    def _name(self, host: str) -> str:
        return self._site.commands[host].config.name

    def _shuffled(self, hosts: Sequence[str]) -> list[str]:
        return self._choose.sample(list(hosts), len(hosts))

    async def _start(self, hosts: Sequence[str]) -> None:
        for host in self._shuffled(hosts):
            self._site.start(host)
            await asyncio.sleep(self._choose.choice((0, 0.001, 0.3)))

    async def _end(self, host: str) -> None:
        match self._choose.randrange(3):
            case 0:
                await self._site.stop(host)
            case 1:
                self._site.kill(host)
            case _:
                self._site.power_loss(host)

    async def _back_up(self, hosts: Sequence[str], *, is_cold: bool) -> dict[str, Files]:
        for host in hosts if is_cold else ():
            await self._site.stop(host)
        backup = {host: self._site.copy(host) for host in hosts}
        if is_cold:
            await self._start(hosts)
            await self.settle()
        return backup

    async def _write_everywhere(self) -> None:
        """Write to every node. Creating a queue does so, because all nodes replicate the metadata."""
        name = f"later-{next(self._numbers)}"
        await self._site.call("a new queue", lambda client: client.create_queue(name))
        await self._load.progress()  # Until some more sends are acknowledged.
        await asyncio.sleep(ANNOUNCE_SECONDS)

    async def _refused(self, hosts: Sequence[str]) -> None:
        site = self._site

        def have_exited() -> bool:
            if started := [host for host in hosts if site.is_linked(host)]:
                raise ViolationError(f"the copy on {started[0]} was not refused")
            return all(host in site.exits for host in hosts)

        await site.until("copies to exit", have_exited)

    async def _replace(self, host: str) -> None:
        """Replace a wiped node, restarting it whenever it exits, as a service manager would."""
        site, name = self._site, self._name(host)
        others = [each for each in site.nodes if each != host]

        def has(state: str) -> bool:
            if host in site.exits:
                site.start(host)
            return host in site.servers and site.servers[host].host.identity.state == state

        await site.until(f"{host} to await replacement", lambda: has("empty"))

        async def replace(client: AsyncClient) -> None:
            if not has("active"):
                await client.replace_node(name)

        await site.call(f"{name} to be replaced", replace, others)
        await site.until(f"{host} to be a member", lambda: has("active"))

    # --- Copies --------------------------------------------------------------------------------

    async def clone(self) -> None:
        """Copies of some or all nodes start on other machines."""
        if len(self._site.nodes) == 1 or not self._choose.randrange(4):
            await self._drill()
            return
        if not self._choose.randrange(5):
            await self._move_disk()
            return
        site, choose = self._site, self._choose
        hosts = self._shuffled(site.nodes)[: choose.choice((1, len(site.nodes)))]
        backup = await self._back_up(hosts, is_cold=bool(choose.randrange(2)))
        down = hosts if len(hosts) == 1 and choose.randrange(2) else []
        if down or choose.randrange(2):
            await self._write_everywhere()
        for host in down:
            await self._end(host)
        copies = self._restore_on_new_hosts(backup, announces=bool(choose.randrange(2)))
        for _ in range(2):  # Its service manager tries again.
            await self._start(copies)
            await self._refused(copies)
        await self._start(down)

    def _restore_on_new_hosts(self, backup: dict[str, Files], *, announces: bool) -> list[str]:
        number = next(self._numbers)
        copies = {f"{self._name(host)}-copy{number}": host for host in backup}
        for copy, host in copies.items():
            self._site.copy_command_line(host, copy, announces=announces)
            self._site.restore(copy, backup[host])
        return list(copies)

    async def _drill(self) -> None:
        """A valid restore drill: a relocated backup runs beside the original, and has its messages."""
        site, expected = self._site, list(self._load.acknowledged)
        copies = self._restore_on_new_hosts(await self._back_up(site.nodes, is_cold=True), announces=False)
        members = [Member(self._name(copy), copy, PEER_PORT) for copy in copies]
        for copy in copies:
            _, environment = site.machine(copy).start()
            relocate(environment, members, lambda *_: True)
            site.kill(copy)
            site.point_join(copy, copies)
        for _ in range(2):
            await self._start(copies)
            await site.until("the relocated cluster", lambda: site.is_settled(copies))
            await site.call("a send", lambda client: client.send(QUEUE, b"drill"), copies)
            if self._choose.randrange(2):
                break
            site.kill(*copies)
        else:
            await self._start(copies)
        await self._load.check(expected, tuple(copies))
        site.kill(*copies)

    async def _move_disk(self) -> None:
        """A valid move: a stopped node continues on another machine, and then moves back."""
        site = self._site
        home = self._choose.choice(site.nodes)
        for source in (home, None):
            origin = source or f"{home}-moved"
            target = f"{home}-moved" if source else home
            await self._end(origin)
            site.copy_command_line(origin, target, announces=True)
            site.restore(target, site.copy(origin))
            site.nodes = tuple(target if host == origin else host for host in site.nodes)
            site.start(target)
            await self._write_everywhere()
            await self.settle()

    # --- Old and empty disks -------------------------------------------------------------------

    async def roll_back(self) -> None:
        """One node starts on an old copy of its directory, while another has missed the later writes."""
        site, choose = self._site, self._choose
        if len(site.nodes) == 1 or not choose.randrange(4):
            await self._restore_all()
            return
        host, *others = self._shuffled(site.nodes)
        backup = await self._back_up([host], is_cold=bool(choose.randrange(2)))
        behind = others[:1] if len(site.nodes) >= QUORUM_NODES else []
        for each in behind:
            await self._end(each)
        await self._write_everywhere()
        knowing = [each for each in others if each not in behind and choose.randrange(2)]
        for each in (host, *knowing):
            await self._end(each)
        newest = site.copy(host)
        site.restore(host, backup[host])
        await self._start([host, *behind, *knowing])
        await self._refused([host])
        if behind and choose.randrange(2):
            site.restore(host, {})
            await self._replace(host)
        else:
            site.restore(host, newest)
            site.start(host)

    async def _restore_all(self) -> None:
        """A valid restore: all nodes return to one backup, which loses only the later writes."""
        site, load = self._site, self._load
        before = len(load.acknowledged)
        backup = await self._back_up(site.nodes, is_cold=True)
        await self._write_everywhere()
        load.stop()
        load.excused.update(load.acknowledged[before:])  # These may be lost.
        for host in site.nodes:
            await self._end(host)
        for host in site.nodes:
            site.restore(host, backup[host])
        await self._start(site.nodes)
        load.start()

    async def wipe(self) -> None:
        """A node loses its disk, and restarts with its usual command line, perhaps cut off."""
        site, choose = self._site, self._choose
        if len(site.nodes) < QUORUM_NODES:
            await self.recover()
            return
        host = choose.choice((site.nodes[0], choose.choice(site.nodes)))
        command_line, is_cut_off = site.commands[host], bool(choose.randrange(2))
        await self._end(host)
        site.restore(host, {})
        if is_cut_off:
            site.fabric.partition([host], [each for each in site.nodes if each != host])
        site.start(host)
        stranded = []
        if is_cut_off:
            if len(command_line.config.members) == 1 and command_line.join is None:
                stranded.append(await self._send_to_rival(host))
            await asyncio.sleep(choose.random() * 3)
            site.fabric.heal()
        await self._replace(host)
        kept = b"".join(data for path, data in site.copy(host).items() if path.startswith("rival-"))
        if not all(body in kept for body in stranded):
            raise ViolationError(f"{host} did not keep what it acknowledged as a rival")

    async def _send_to_rival(self, host: str) -> bytes:
        """Send a message to the separate cluster (a rival) that a wiped, cut-off node has bootstrapped."""
        body = b"stranded %d" % next(self._numbers)

        async def send(client: AsyncClient) -> None:
            await client.create_queue("stranded")
            await client.send("stranded", body)

        await self._site.call("the rival cluster", send, [host])
        return body

    async def recover(self) -> None:
        """Several nodes lose their disks, and the operator follows the recovery runbook."""
        site, load, choose = self._site, self._load, self._choose
        hosts = self._shuffled(site.nodes)
        count = choose.randint(len(hosts) // 2, len(hosts) - 1)
        lost, survivors = sorted(hosts[:count]), sorted(hosts[count:])
        if len(survivors) > 1 and choose.randrange(2):
            await self._end(survivors[0])  # It falls behind.
            await asyncio.sleep(choose.random())
        load.excuse_all_except_on(survivors)
        site.kill(*lost)
        load.stop()
        for host in lost:
            site.restore(host, {})
        if not lost:
            site.kill(*survivors)
            await offline(site.machine(survivors[0]), _recover_all)
        runbook = recover_cluster(
            site, site.machine("operator"), survivors=survivors, lost=lost, replace_first=bool(choose.randrange(2))
        )
        following = site.loop.create_task(runbook)

        def is_done() -> bool:
            site.start(*(host for host in lost if host in site.exits))  # Their service managers.
            return following.done()

        await site.until("the runbook to end", is_done, seconds=RUNBOOK_SECONDS)
        following.result()
        load.start()

    # --- Clocks --------------------------------------------------------------------------------

    async def jump_all(self) -> None:
        """All clocks jump together. Timers keep firing, and a brief jump expires nothing."""
        site, jump = self._site, self._choose.choice(clock_jumps.JUMPS)
        self._load.may_have_expired |= not jump.endswith("briefly")
        clock_jumps.jump_all_clocks(site.loop, site, self._choose, jump)
        await asyncio.sleep(BRIEF_US_MAX / MICROS)
        await self._load.check_timers()


def _recover_all(environment: Environment) -> None:
    recover_groups(environment, sorted(report(environment).positions), rejoins=False)
