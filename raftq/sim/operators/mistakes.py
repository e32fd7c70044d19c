"""Simulates an operator's mistakes, such as cloning or rolling back a disk, each with the manual's remedy.

Each begins and ends with a stable cluster, and runs under load. No message may be lost whenever a
surviving member is able to detect the mistake.

A `MistakeRun` runs one seed of them, on a cluster of 1 to 5 nodes. Its workload sends messages throughout, and checks
in the end that every acknowledged one can be delivered.
"""

import asyncio
import itertools
import random
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from raftq.base.env import Environment
from raftq.base.ids import METADATA_GROUP, Micros
from raftq.broker.server.replicas.relocation import relocate
from raftq.client.client import AsyncClient
from raftq.errors import RaftqError
from raftq.log.host import Member
from raftq.log.host.identity import group_directory
from raftq.sim.checks.replicated_log import BRIEF_US_MAX, ViolationError
from raftq.sim.deployment.cluster_setup import create_users, draw_setup
from raftq.sim.deployment.sim_cluster import PEER_PORT, has_small_budgets, tuning_of
from raftq.sim.environment.entropy import generator
from raftq.sim.environment.virtual_loop import MICROS, SimLoop
from raftq.sim.faults import clock_jumps
from raftq.sim.faults.fault_plan import ALL_KINDS, count_faults
from raftq.sim.operators.recovery_runbooks import offline, recover_cluster, recover_groups, report
from raftq.sim.operators.site import Files, SimSite

__all__ = ["MISTAKES", "MistakeRun", "is_mistake_run"]

PRODUCER: Final = "producer"
QUEUE: Final = "orders"
EXPIRING: Final = "expiring"
TIMERS: Final = "timers"
WAITING: Final = b"waits to expire"
TTL_SECONDS: Final = 3_600
PAUSE_SECONDS: Final = 0.05
SENDS_PER_CLIENT: Final = 40
TIMER_SECONDS_MAX: Final = 10

MISTAKES: Final = ("clone", "roll_back", "wipe", "recover", "jump_all")

QUORUM_NODES: Final = 3
"""With fewer, a cluster cannot work without one of its nodes."""

RUNBOOK_SECONDS: Final = 200

ANNOUNCE_SECONDS: Final = 0.5
"""The time within which peers learn of a write."""

NODES: Final = (1, 2, 3, 3, 3, 4, 5, 5)
SECONDS_PER_MISTAKE_MAX: Final = 600


class SiteLoad:
    """Sends to a cluster, and consumes nothing before the end of the run, so that every loss is detected."""

    def __init__(self, site: SimSite) -> None:
        self.acknowledged: list[bytes] = []
        self.excused: set[bytes] = set()
        """Messages that a restore or a recovery was allowed to lose."""
        self.may_have_expired = False
        self._site = site
        self._partitions: dict[bytes, int] = {}
        self._numbers = itertools.count()

    async def create(self, partitions: int) -> None:
        async def create(client: AsyncClient) -> None:
            if self._site.setup.has_users:
                await create_users(client, {PRODUCER: {QUEUE: "send"}})
            await client.create_queue(QUEUE, partitions=partitions)
            await client.create_queue(TIMERS)
            await client.create_queue(EXPIRING, message_ttl=TTL_SECONDS)
            self._partitions[WAITING] = (await client.send(EXPIRING, WAITING)).partition

        await self._site.call("the queues", create)

    def start(self) -> None:
        process, environment = self._site.machine(PRODUCER).start()
        process.spawn(self._produce(environment))

    def stop(self) -> None:
        self._site.machine(PRODUCER).kill()

    async def _produce(self, environment: Environment) -> None:
        """Send through short-lived clients, as during deploys. Each discovers the cluster afresh."""
        while True:
            url = self._site.url_of((), PRODUCER)
            with suppress(RaftqError):
                async with AsyncClient(url, timeout=2, outside=environment) as client:
                    for number in itertools.islice(self._numbers, SENDS_PER_CLIENT):
                        body = b"order %06d" % number
                        receipt = await client.send(QUEUE, body, key=body)
                        self._partitions[body] = receipt.partition
                        self.acknowledged.append(body)
                        await asyncio.sleep(PAUSE_SECONDS)
            await asyncio.sleep(PAUSE_SECONDS)

    async def progress(self, count: int = 10) -> None:
        """Wait until `count` more messages are acknowledged."""
        wanted = len(self.acknowledged) + count
        await self._site.until("acknowledged sends", lambda: len(self.acknowledged) >= wanted)

    def excuse_all_except_on(self, survivors: Sequence[str]) -> None:
        """Allow the loss of every message that is on none of the survivors' disks.

        What a moved partition has left behind in its old group does not count as a copy.
        """
        servers = self._site.servers.values()
        view = max(servers, key=lambda each: each.host.groups[METADATA_GROUP].applied_index).metadata
        files = [each for host in survivors for each in self._site.copy(host).items()]
        for body, partition in self._partitions.items():
            group = view.queue(EXPIRING if body == WAITING else QUEUE).groups[partition]
            directory = f"{group_directory(group)}/"
            if not any(path.startswith(directory) and body in data for path, data in files):
                self.excused.add(body)

    async def check_timers(self) -> None:
        """Check that a short delay ends in time. Raises: ViolationError."""

        async def fire(client: AsyncClient) -> bool:
            await client.send(TIMERS, b"soon", delay=1)
            messages = await client.receive(TIMERS, max_messages=100, wait=TIMER_SECONDS_MAX)
            await client.ack(messages)
            return bool(messages)

        if not await self._site.call("a delayed message", fire):
            raise ViolationError(f"a delay of 1 s did not end in {TIMER_SECONDS_MAX} s")

    async def check(self, expected: list[bytes], hosts: tuple[str, ...] = ()) -> None:
        """Drain a cluster. Raises: ViolationError if an expected message is not delivered."""
        received: set[bytes] = set()

        async def drain(client: AsyncClient) -> None:
            for queue in (QUEUE, EXPIRING):
                while messages := await client.receive(queue, max_messages=1_000, wait=3):
                    received.update(bytes(message.body) for message in messages)
                    await client.ack(messages)

        await self._site.call("the backlog", drain, hosts)
        expected = expected if self.may_have_expired else [*expected, WAITING]
        if lost := [body for body in expected if body not in received and body not in self.excused]:
            raise ViolationError(f"{len(lost)} acknowledged messages are lost, first {lost[0]!r}")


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


def is_mistake_run(kinds: Sequence[str]) -> bool:
    """Whether `kinds` includes a kind that only a `MistakeRun` can execute."""
    return any(kind in MISTAKES and kind not in ALL_KINDS for kind in kinds)


class MistakeRun:
    """One run. Some nodes bootstrap the cluster, and the others join. With `nodes` 0 the seed picks the size."""

    def __init__(self, loop: SimLoop, seed: int, *, nodes: int, count: int, kinds: Sequence[str]) -> None:
        self._choose = choose = generator(seed, "mistakes")
        self.initial_nodes = nodes or choose.choice(NODES)
        tuning = tuning_of(seed, small_budgets=has_small_budgets(seed))
        self._site = SimSite(loop, seed, tuning, draw_setup(seed))
        """A cluster without the Raft checkers, whose rules the mistakes break on purpose."""
        self._load = SiteLoad(self._site)
        self._mistakes = OperatorMistakes(self._site, self._load, choose)
        self._plan = choose.choices([each for each in MISTAKES if each in kinds], k=count)
        self._upgrade_before = generator(seed, "upgrade").randrange(count or 1)
        self._begun: list[str] = []

    def execute(self) -> None:
        """Make the mistakes, and check that no message was lost. Raises: ViolationError, SimulationError."""
        loop, seconds = self._site.loop, SECONDS_PER_MISTAKE_MAX * (1 + len(self._plan))
        task = loop.create_task(self._play())
        loop.run_until_true(task.done, limit=Micros(seconds * MICROS))
        task.result()

    async def _play(self) -> None:
        site, load, choose = self._site, self._load, self._choose
        names = [f"n{number + 1}" for number in range(self.initial_nodes)]
        initial = choose.choice((1, len(names), choose.randint(1, len(names))))
        site.bootstrap(names[:initial], names[initial:])
        site.start(*names[:initial])
        await load.create(partitions=choose.randint(1, len(names)))
        for name in names[initial:]:
            site.start(name)
            await site.until(f"{name} to join", lambda name=name: name in site.servers)  # type: ignore[misc]
        await site.call("a rebalance", lambda client: client.cluster.rebalance())
        load.start()
        for number, kind in enumerate(self._plan):
            if site.setup.needs_upgrade and number == self._upgrade_before:
                await self._mistakes.settle()
                await site.upgrade()
            await self._mistakes.settle()
            await load.progress()  # Until some more sends are acknowledged.
            site.loop.record(f"mistake: {kind}")
            self._begun.append(kind)
            await getattr(self._mistakes, kind)()
        await self._mistakes.settle()
        await load.progress()
        load.stop()
        await load.check(load.acknowledged)
        await load.check_timers()
        for host in site.nodes:
            for group in site.servers[host].host.groups.values():
                if group.quarantined or not group.raft.may_vote:  # Fatal damage quarantines it.
                    raise ViolationError(f"group {group.group} on {host} cannot vote in the end")

    def counters(self) -> dict[str, int]:
        sends = len(self._load.acknowledged)
        return {"operations": sends, "acknowledged": sends, **count_faults(self._begun), **self._site.setup.counters()}
