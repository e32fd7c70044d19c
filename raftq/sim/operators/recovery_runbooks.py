"""A simulated operator who follows the recovery runbooks after permanent disk loss.

`recover_cluster` runs outside all simulated processes. It calls the functions behind `raftq cluster
recover` on stopped machines, and uses a real client for everything else.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from functools import partial
from itertools import product
from typing import Final, NamedTuple, Protocol, TypeVar

from raftq.base.env import Environment
from raftq.base.ids import METADATA_GROUP, GroupId
from raftq.base.wire import operations as ops
from raftq.broker.server import Node
from raftq.broker.server.replicas import recover
from raftq.broker.server.replicas.inspection import SurvivorReport, share_of, survivor
from raftq.client.client import AsyncClient
from raftq.errors import ClusterMismatch, InvalidArgument, RaftqError
from raftq.sim.environment.hardware import Hardware

POLL_SECONDS: Final = 0.1
SETTLE_SECONDS: Final = 5.0
"""How long the operator watches for an election before treating a group as stopped."""

_Result = TypeVar("_Result")


class RecoverableCluster(Protocol):
    """What the operator needs of a cluster; `SimCluster` and `SimSite` have it."""

    @property
    def servers(self) -> Mapping[str, Node]:
        """The running nodes."""

    @property
    def url(self) -> str: ...

    def machine(self, name: str) -> Hardware: ...

    def kill(self, node: str) -> None: ...

    def restart(self, node: str) -> None:
        """Start a stopped node under its usual command line."""


class RecoveryReport(NamedTuple):
    """What the operator did."""

    is_whole: bool
    """Whether the metadata group was recovered. The cluster then has a new id, and needs new clients."""
    abandoned: list[ops.AbandonedGroup]
    """The groups without a surviving replica, which `ClusterAdmin.abandon` has restarted empty."""


async def recover_cluster(
    cluster: RecoverableCluster,
    operator: Hardware,
    *,
    survivors: Sequence[str],
    lost: Sequence[str],
    replace_first: bool = True,
) -> RecoveryReport:
    """Return once every group has a leader and all its replicas again.

    Args:
        cluster: No other fault may be in force.
        operator: A machine without a process, for the operator's client.
        survivors: The members that still have their data, running or not; at least one.
        lost: The members whose disks are empty now, running or not.
        replace_first: Whether lost nodes are replaced before single groups are recovered.
    """
    _start(cluster, survivors)
    await asyncio.sleep(SETTLE_SECONDS)
    is_whole = METADATA_GROUP not in _led(cluster, survivors)
    sources = await _recover_whole(cluster, survivors, lost) if is_whole else {}
    first = sources.get(METADATA_GROUP)
    replaced = [name for name in (*survivors, *lost) if name != first] if is_whole else lost
    call = partial(_call, cluster, operator)
    if not is_whole and not replace_first:
        await _recover_groups(cluster, survivors)
    _start(cluster, (*survivors, *lost))
    for name in replaced:
        while not _is_member(cluster, name, peer=first or survivors[0]):
            await call(partial(AsyncClient.replace_node, name=name))
            await asyncio.sleep(POLL_SECONDS)
    await asyncio.sleep(SETTLE_SECONDS)
    if is_whole or replace_first:
        await _recover_groups(cluster, survivors)
    abandoned: list[ops.AbandonedGroup] = []
    while not _is_settled(cluster, (*survivors, *lost)):
        result = await call(lambda client: client.cluster.abandon(all_lost=True))
        abandoned += result["groups"] if result else []
        await asyncio.sleep(10 * POLL_SECONDS)
    return RecoveryReport(is_whole, abandoned)


async def offline(machine: Hardware, work: Callable[[Environment], _Result]) -> _Result:
    """Run a command on the data directory of a stopped node."""
    process, environment = machine.start()

    async def command() -> _Result:
        environment.disk.lock()
        try:
            return work(environment)
        finally:
            environment.disk.unlock()

    return await _finished(machine, process.spawn(command()))


def report(environment: Environment) -> SurvivorReport:
    """Inspect a data directory, as `raftq cluster recover --json` does."""
    identity, reports = recover.examine(environment)
    assert identity is not None, "a survivor has its data directory"
    return survivor(identity.name, identity.first_cluster, reports)


def recover_groups(
    environment: Environment, groups: list[GroupId], *, rejoins: bool, accepts_loss: bool = False
) -> None:
    """Do what `raftq cluster recover` does with `--group`, `--rejoin`, or this node's part of `--survivors`."""
    identity, reports = recover.examine(environment)
    recover.check(identity, reports, groups, [each.group for each in reports], accepts_loss=accepts_loss)
    assert identity is not None, "checked"
    recover.decide(environment, identity, reports, groups, rejoins=rejoins)
    recover.finish(environment)


async def _recover_whole(
    cluster: RecoverableCluster, survivors: Sequence[str], lost: Sequence[str]
) -> dict[GroupId, str]:
    _stop(cluster, (*survivors, *lost))
    reports = [await offline(cluster.machine(name), report) for name in survivors]
    sources: dict[GroupId, str] = {}
    for own in reports:
        groups, sources = share_of(own, reports)
        work = partial(recover_groups, groups=groups, rejoins=METADATA_GROUP not in groups, accepts_loss=True)
        await offline(cluster.machine(own.node), work)
    return sources


async def _recover_groups(cluster: RecoverableCluster, survivors: Sequence[str]) -> None:
    """Recover each group without a leader on its first survivor, if possible one that has lost nothing.

    The cluster then finds any better one.
    """
    stopped = {group for name in survivors for group in _groups_with_entries(cluster, name)}
    stopped -= {METADATA_GROUP, *_led(cluster, list(cluster.servers))}
    for accepts_loss, name in product((False, True), survivors):
        if groups := sorted(stopped.intersection(_groups_with_entries(cluster, name))):
            cluster.kill(name)
            machine = cluster.machine(name)
            _, reports = await offline(machine, recover.examine)
            usable = {each.group for each in reports if not each.obstacle and (accepts_loss or not each.needs_consent)}
            if groups := [group for group in groups if group in usable]:
                await offline(machine, partial(recover_groups, groups=groups, rejoins=False, accepts_loss=accepts_loss))
            stopped.difference_update(groups)
            cluster.restart(name)
            await asyncio.sleep(SETTLE_SECONDS)


async def _call(
    cluster: RecoverableCluster, operator: Hardware, call: Callable[[AsyncClient], Awaitable[_Result]]
) -> _Result | None:
    """Run one command with a new client; None if it was refused or timed out."""
    process, environment = operator.start()

    async def command() -> _Result | None:
        try:
            async with AsyncClient(cluster.url, outside=environment) as client:
                return await call(client)
        except RaftqError as error:
            if not (error.retriable or isinstance(error, (InvalidArgument, ClusterMismatch))):
                raise
            return None

    return await _finished(operator, process.spawn(command()))


async def _finished(machine: Hardware, task: "asyncio.Task[_Result]") -> _Result:
    while not task.done():  # noqa: ASYNC110 - virtual time, across processes.
        await asyncio.sleep(POLL_SECONDS / 10)
    machine.kill()
    return task.result()


def _start(cluster: RecoverableCluster, names: Collection[str]) -> None:
    for name in names:
        if not cluster.machine(name).is_up:
            cluster.restart(name)


def _stop(cluster: RecoverableCluster, names: Collection[str]) -> None:
    for name in names:
        if cluster.machine(name).is_up:
            cluster.kill(name)


def _groups_with_entries(cluster: RecoverableCluster, name: str) -> list[GroupId]:
    """The groups of which the node runs a replica with entries."""
    node = cluster.servers.get(name)
    return [g.group for g in node.host.groups.values() if g.log.last_index] if node else []


def _led(cluster: RecoverableCluster, names: Collection[str]) -> set[GroupId]:
    nodes = [node for name, node in cluster.servers.items() if name in names]
    return {group.group for node in nodes for group in node.host.groups.values() if group.leading}


def _is_member(cluster: RecoverableCluster, name: str, *, peer: str) -> bool:
    """Whether the node is in its peer's cluster. A wiped node that bootstrapped another is "active" too."""
    node, other = cluster.servers.get(name), cluster.servers.get(peer)
    return bool(node and other and node.host.identity.cluster == other.host.identity.cluster)


def _is_settled(cluster: RecoverableCluster, names: Collection[str]) -> bool:
    led = _led(cluster, names)
    machines = [cluster.servers[n].metadata.machine if n in cluster.servers else None for n in names]
    return all(
        machine is not None
        and machine.version
        and all(group.group in led and not group.is_changing for group in machine.groups())
        for machine in machines
    )
