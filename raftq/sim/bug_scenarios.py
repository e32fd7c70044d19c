"""Scripted simulator scenarios with which `bugs.py` shows that the checkers find its planted bugs.

Each forces a state or a timing that random faults rarely produce:

- Conditional appends and transactions compete.
- One client drives a queue of its own into a rare state of delivery limits, requeues or priorities.
- Many keys are overwritten and deleted in a short time, for the checkers of removal and erasure.
- A reader stays connected to a leader that has been replaced. Reading to the end of the log, it must still get every
  message that was acknowledged before it began.
- The leader of a quiet Raft group, which sends no heartbeats of its own, fails in every way. The group must still fail
  over in time.
- A replica's kept files are endangered. They store old messages that are still needed after the Raft log has been
  truncated past them.
"""

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from raftq.base.env import Environment
from raftq.base.ids import NOBODY, GroupId
from raftq.base.limits import SECOND
from raftq.base.task_groups import together
from raftq.client.client import AsyncClient
from raftq.errors import SessionExpired
from raftq.log.host import Group
from raftq.log.storage.kept.kept_format import MANIFEST
from raftq.sim.checks.append_linearizability import KeyRead
from raftq.sim.checks.key_logs import KeyLogs
from raftq.sim.checks.replicated_log import ViolationError
from raftq.sim.deployment.sim_cluster import CLIENT_PORT
from raftq.sim.operators.kept_faults import KeptFaults
from raftq.sim.scenario import ScenarioDriver
from raftq.sim.workloads.append_load import BOOKINGS, JOBS, KEYS, AppendLoad, place_of
from raftq.sim.workloads.main_workload import EXPECTED
from raftq.sim.workloads.removal_load import RemovalLoad

_BURST_SECONDS: Final = 0.05
_ELECTION_SECONDS: Final = 5.0
_SHARING_ROUNDS: Final = 15
_INTERRUPTS_PER_ROUND: Final = 4
"""Together they take about as long as a round. Only some of them reset the connections."""

_QUEUE: Final = "staged"
_BODIES: Final = [b"job"] * 10
_WAIT_SECONDS: Final = 0.2

_PAUSE_SECONDS: Final = 0.2
_RETAIN_BYTES: Final = 12_000

_LOG: Final = "events"

_SLACK_US: Final = 10_000
_SETTLE_SECONDS: Final = 10
_POLL_SECONDS: Final = 0.1


async def writers_compete(driver: ScenarioDriver) -> None:
    """Send bursts of competing appends in close succession, and lose some of the responses."""
    load = AppendLoad(driver.cluster, driver.choose, burst_seconds=_BURST_SECONDS)
    await load.start()
    await driver.pause(4.0, 5.0)
    load.stop()
    await load.check()


async def transactions_share_commits(driver: ScenarioDriver) -> None:
    """Run rounds of concurrent transactions on one client. Some must fail, and some lose their responses."""
    load = AppendLoad(driver.cluster, driver.choose)
    await load.process.spawn(_transact_in_rounds(load))
    await load.check()


async def _transact_in_rounds(load: AppendLoad) -> None:
    await load.create(*load.queues)
    for _ in range(_SHARING_ROUNDS):
        with suppress(SessionExpired, *EXPECTED):
            await together([load.writers.transact_together(load.client), _interrupt_often(load)])


async def _interrupt_often(load: AppendLoad) -> None:
    for _ in range(_INTERRUPTS_PER_ROUND):
        await load.interrupt()


async def key_changes_beside_old_leader(driver: ScenarioDriver) -> None:
    """Change a key at a new leader, then read and write it at the old one, which has not stepped down yet."""
    load = AppendLoad(driver.cluster, driver.choose)
    await load.process.spawn(_call_old_leader(driver, load))
    await load.check()


async def _call_old_leader(driver: ScenarioDriver, load: AppendLoad) -> None:
    # `writers` makes the calls, and records them for the checker.
    writers, near, key = load.writers, load.client, KEYS[0]
    await load.create(*load.queues)
    # `BOOKINGS` and `JOBS` are two of the workload's queues.
    read = KeyRead(place_of(BOOKINGS, key), key)
    group = GroupId((await near.describe_queue(JOBS)).partitions[0].group)
    await driver.pause(0.5, 1.0)
    await writers.append(near, writers.update(BOOKINGS, key))
    await writers.read(near, read)
    old = await driver.leader(group)
    driver.reset(old, driver.others(old))
    driver.cut(old, driver.others(old))
    new = await driver.new_leader(old, seconds=_ELECTION_SECONDS, group=group)
    async with AsyncClient(f"{new}:{CLIENT_PORT}", outside=near._outside) as far:  # noqa: SLF001
        await writers.append(far, writers.update(BOOKINGS, key))
        update = writers.update(BOOKINGS, key)
        await asyncio.gather(writers.read(near, read), writers.append(near, update))
    driver.heal()


async def leader_changes_with_empty_bucket(driver: ScenarioDriver) -> None:
    """A rate limit's burst is used up. Leadership moves long before the next token is due."""

    async def steps(client: AsyncClient) -> None:
        queue = await client.create_queue(_QUEUE, partitions=1, delivery_rate="1/m", delivery_burst=2)
        await client.send_many(_QUEUE, _BODIES)
        group = GroupId((await client.describe_queue(queue.name)).partitions[0].group)
        for _ in range(4):
            await client.receive(_QUEUE, max_messages=len(_BODIES), wait=_WAIT_SECONDS)
            old = await driver.leader(group)
            driver.transfer(old, driver.others(old)[0])
            await driver.new_leader(old, seconds=1.0, group=group)

    await _with_client(driver, steps)


async def key_has_more_than_its_limit(driver: ScenarioDriver) -> None:
    """A consumer asks for the whole backlog of a key that may have one message in flight."""

    async def steps(client: AsyncClient) -> None:
        await client.create_queue(_QUEUE, partitions=1, max_in_flight_per_key=1)
        for body in _BODIES:
            await client.send(_QUEUE, body, key=b"hot")
        for _ in range(2):
            await client.receive(_QUEUE, max_messages=len(_BODIES), wait=_WAIT_SECONDS)

    await _with_client(driver, steps)


async def requeued_message_comes_first(driver: ScenarioDriver) -> None:
    """A consumer keeps requeuing the first message while new ones wait behind it."""

    async def steps(client: AsyncClient) -> None:
        await client.create_queue(_QUEUE, partitions=1, delivery_limit=None)
        await client.send_many(_QUEUE, _BODIES)
        for _ in range(20):
            for message in await client.receive(_QUEUE, max_messages=1, wait=_WAIT_SECONDS):
                await message.nack(delay=0)
            await driver.pause(0.01, 0.05)

    await _with_client(driver, steps)


async def urgent_message_leads_its_key(driver: ScenarioDriver) -> None:
    """Ordinary messages directly follow an urgent one of their key, and then comes another key's urgent one."""

    async def steps(client: AsyncClient) -> None:
        await client.create_queue(_QUEUE, partitions=1, ordering="key", priorities=2)
        # Separate sends would be scanned one by one, and never form one span.
        await client.send_many(_QUEUE, [b"urgent", *_BODIES], keys=b"a", priority=[1] + [0] * len(_BODIES))
        await client.send(_QUEUE, b"urgent", key=b"b", priority=1)
        await driver.pause(1.0, 1.5)
        await client.receive(_QUEUE, max_messages=4)

    await _with_client(driver, steps)


async def _with_client(driver: ScenarioDriver, steps: Callable[[AsyncClient], Coroutine[Any, Any, None]]) -> None:
    process, outside = driver.cluster.add_machine("stager").start()

    async def connected() -> None:
        async with AsyncClient(driver.cluster.url, outside=outside) as client:
            await steps(client)

    await process.spawn(connected())


async def keys_are_removed(driver: ScenarioDriver, size_limits: Sequence[int] = ()) -> None:
    """Run the removal workload with bursts of calls in close succession."""
    key_logs = KeyLogs()
    driver.cluster.monitor.on_commit.append(key_logs.committed)
    load = RemovalLoad(driver.cluster, driver.choose, key_logs, pause_seconds=_PAUSE_SECONDS, size_limits=size_limits)
    await load.start()
    await driver.pause(4.0, 5.0)
    load.stop()
    await load.check()


async def keys_are_removed_under_size_limit(driver: ScenarioDriver) -> None:
    """Run the same, with a `retain_bytes` that both logs soon exceed."""
    await keys_are_removed(driver, size_limits=(_RETAIN_BYTES,))


async def reader_stays_with_old_leader(driver: ScenarioDriver) -> None:
    """The followers lose their leader at once, and store a message before it has stepped down."""
    process, outside = driver.cluster.add_machine("reader").start()
    for _ in range(4):
        await process.spawn(_read_beside_cut(driver, outside))
        driver.heal()
        await driver.pause(1.0, 1.5)


async def _read_beside_cut(driver: ScenarioDriver, outside: Environment) -> None:
    connect = partial(AsyncClient, outside=outside)
    async with connect(driver.cluster.url) as near:
        await near.create_queue(_LOG, retain="log")
        group = GroupId((await near.describe_queue(_LOG)).partitions[0].group)
        reader = await near.reader(_LOG, partition=0, start="latest", follow=False).open()
        old = await driver.leader(group)
        driver.reset(old, driver.others(old))
        driver.cut(old, driver.others(old))
        new = await driver.new_leader(old, seconds=2.0, group=group)
        async with connect(f"{new or old}:{CLIENT_PORT}") as far:
            receipt = await far.send(_LOG, b"")
        if receipt.offset not in [message.offset async for message in reader]:
            raise ViolationError(f"a pass beside {old} missed acknowledged offset {receipt.offset}")


async def quiet_leader_fails(driver: ScenarioDriver) -> None:
    """Followers must miss the leader of a quiet group as soon as they would miss its heartbeats."""
    cluster = driver.cluster
    for node in driver.nodes:
        cluster.control(node, do="create_queue", name="idle", config={"dedicated": True})
    faults: list[Callable[[str, Group], object]] = [
        lambda node, _: driver.kill(node),
        lambda node, _: driver.power_loss(node),
        lambda node, _: driver.block_outbound(node),
        lambda node, replica: _step_down(driver, node, replica),
    ]
    driver.choose.shuffle(faults)
    for fault in faults:
        replicas = await _quiet_group(driver)
        node = next(node for node, replica in replicas.items() if replica.leading)
        leader = replicas.pop(node)
        term, number = leader.raft.term, leader.group
        limit = max(each.raft.silence_limit(leader.replica) for each in replicas.values())
        fault(node, leader)
        await asyncio.sleep((limit + _SLACK_US) / SECOND)
        for name, replica in replicas.items():
            if replica.raft.is_quiet and replica.raft.term == term:
                raise ViolationError(f"{name} stays quiet in group {number} without a leader")
        await asyncio.sleep(limit / SECOND)
        for name, replica in replicas.items():
            if (replica.raft.term, replica.raft.leader) == (term, leader.replica):
                raise ViolationError(f"{name} still follows {node} in group {number}")
        driver.heal()


def _step_down(driver: ScenarioDriver, node: str, replica: Group) -> None:
    """Make a leader step down, as when it finds its log damaged. Its node and links go on."""
    process = driver.cluster.machine(node).process
    assert process is not None
    driver.cluster.loop.record(f"steps down in {replica.group}", node)
    replica.raft.become_follower(replica.raft.term, NOBODY)
    process.call(replica.wake)


async def _quiet_group(driver: ScenarioDriver) -> dict[str, Group]:
    """Wait for a group that is quiet on all nodes, and return its replicas by node."""
    cluster = driver.cluster
    for _ in range(int(_SETTLE_SECONDS / _POLL_SECONDS)):
        await driver.pause(_POLL_SECONDS, 2 * _POLL_SECONDS)
        for number in cluster.monitor.highest_term:
            replicas = cluster.replicas(number)
            if sum(each.raft.is_quiet for each in replicas.values()) == len(driver.nodes):
                return replicas
    raise ViolationError("no idle group goes quiet")


async def power_fails_after_copy(driver: ScenarioDriver) -> None:
    """A node loses power soon after it has written a kept file."""
    faults = KeptFaults(driver.cluster, driver.choose, lambda _node: False)
    for _ in range(4):
        node, _ = await faults.victim()
        await driver.pause(0.0, 0.2)
        driver.power_loss(node)
        await driver.pause(0.5, 1.0)
        driver.restart(node)


async def incomplete_replica_is_asked_to_lead(driver: ScenarioDriver) -> None:
    """A node restarts without a kept file, and is offered the leadership during its slow repair."""
    faults = KeptFaults(driver.cluster, driver.choose, lambda _node: False)
    for _ in range(3):
        node, replica = await faults.victim()
        driver.kill(node)
        faults.damage(node, replica, "removal")
        driver.stall(node, 2.0, times=1, where=MANIFEST)
        driver.restart(node)
        await driver.pause(1.0, 1.5)
        driver.transfer(await driver.leader(replica.group), node)
        await driver.pause(2.0, 3.0)
