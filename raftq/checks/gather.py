"""Requests the facts for `raftq cluster check` from a cluster, with the client's permissions.

It changes nothing in the cluster: the nodes delete the files of their trials.
"""

import asyncio
from collections.abc import Awaitable
from dataclasses import replace
from typing import Final, TypeVar

from raftq.base.addresses import Address
from raftq.base.ids import METADATA_GROUP
from raftq.base.placement.quorum import TrialResults
from raftq.base.placement.replica_planner import host_of
from raftq.base.task_groups import together
from raftq.base.wire import operations as ops
from raftq.checks.cluster_facts import AddressTrial, Facts, Missing, TimeSpan
from raftq.checks.quorum_risks import is_stopped
from raftq.checks.trial import TRIAL_SECONDS, run_trials
from raftq.client.client import AsyncClient
from raftq.errors import RaftqError

_RETRIES: Final = 4
_RETRY_SECONDS: Final = 0.5
_ADDRESS_SECONDS: Final = 2.0
_NO_QUORUM: Final = Missing("This cannot be seen while a group has no quorum.")
_NO_PERMISSION: Final = Missing("This needs the admin permission.")

_Result = TypeVar("_Result")


async def gather(
    client: AsyncClient, seconds: float, *, retries: int = _RETRIES, trial_seconds: float = TRIAL_SECONDS
) -> Facts:
    """Return the facts. Whatever fails, or has no response within `seconds`, is `Missing`.

    It repeats the requests up to `retries` times, so that an ordinary election is not reported.
    It waits for the nodes' trials for `trial_seconds`.

    Raises: RaftqError if no node even returns its status.
    """
    facts = await _without_queues(client, seconds)
    for _ in range(retries):
        if not _is_settling(facts):
            break
        await asyncio.sleep(_RETRY_SECONDS)
        facts = await _without_queues(client, seconds)
    facts = replace(facts, trial=await _trial(client, facts, seconds, trial_seconds))
    facts = replace(facts, addresses=await _addresses(client, facts))
    if isinstance(facts.queues, Missing):
        return facts
    if any(map(is_stopped, facts.quorums)):
        return replace(facts, queues=_NO_QUORUM)
    return replace(facts, queues=await _queues(client, seconds))


async def _without_queues(client: AsyncClient, seconds: float) -> Facts:
    """Return the facts except for `queues`, which is empty, or `Missing` if they cannot be fetched."""
    status = await client.status()
    bare = Facts(status, cluster=_NO_QUORUM, queues=_NO_QUORUM)
    if not any(each.group == METADATA_GROUP and not is_stopped(each) for each in bare.quorums):
        return bare
    clock = client._outside.clock  # noqa: SLF001 - the simulator supplies it.
    began, began_monotonic = clock.wall(), clock.monotonic()
    cluster = await _cluster_facts(client, status, seconds)
    asked = TimeSpan(began, duration=clock.monotonic() - began_monotonic)
    if cluster is _NO_PERMISSION:
        return Facts(status, cluster, queues=_NO_PERMISSION)
    if isinstance(cluster, Missing) and cluster.is_outage:
        # The cause may be a node that has just failed.
        return Facts(await client.status(), cluster, queues=cluster)
    return Facts(status, cluster, queues=[], asked=asked)


async def _cluster_facts(client: AsyncClient, status: ops.Status, seconds: float) -> ops.ClusterFacts | Missing:
    # A refused request would be recorded in the audit trail, at each refresh of the dashboard.
    if status["secured"]:
        user = await _call(client, ops.WHOAMI(), seconds)
        if isinstance(user, Missing):
            return user
        if not any(permission == "admin" for permission, _ in user["grants"]):
            return _NO_PERMISSION
    return await _call(client, ops.CLUSTER_FACTS(), seconds)


async def _trial(client: AsyncClient, facts: Facts, seconds: float, trial_seconds: float) -> TrialResults | Missing:
    if isinstance(facts.cluster, Missing):
        return facts.cluster
    return await _within(run_trials(client, facts.status, trial_seconds), trial_seconds + seconds)


async def _addresses(client: AsyncClient, facts: Facts) -> dict[str, AddressTrial]:
    """Connect to the address that each running node advertises to clients."""
    router = client._router  # noqa: SLF001 - no public call names an address.

    async def failure_of(address: Address) -> str | None:
        try:
            await router.to_address(address, router.allow(_ADDRESS_SECONDS))
        except RaftqError as error:
            return str(error)
        return None

    advertised = {
        node["name"]: Address(host_of(text), int(text.rpartition(":")[2]))
        for node in facts.status["nodes"]
        if (text := node["client"]) and node["name"] in facts.up
    }
    hosts = {address.host for address in advertised.values()}
    in_url = [address for address in router.url_addresses if address.host in hosts]
    addresses = list(dict.fromkeys([*advertised.values(), *in_url]))
    failed = dict(zip(addresses, await together(map(failure_of, addresses)), strict=True))
    reached = {address.host for address in in_url if failed[address] is None}
    return {
        name: AddressTrial(address, failed[address], is_host_reached=address.host in reached)
        for name, address in advertised.items()
    }


def _is_settling(facts: Facts) -> bool:
    """Return whether groups are being created or electing leaders, or a running replica cannot vote."""
    return len(facts.quorums) < 2 or any(
        not quorum.has_leader or facts.up & quorum.cannot_vote().keys() for quorum in facts.quorums
    )


async def _queues(client: AsyncClient, seconds: float) -> list[ops.NamedSample] | Missing:
    fields = ops.GetStats(in_use=True)
    queues: list[ops.NamedSample] = []
    while True:
        page = await _call(client, ops.QUEUE_STATS(**fields), seconds)
        if isinstance(page, Missing):
            return page
        if page.get("unconfirmed"):
            return Missing("The list of queues is possibly incomplete.", is_outage=True)
        queues += page["queues"]
        if page["next"] is None:
            return queues
        fields["after"] = page["next"]


async def _call(client: AsyncClient, request: ops.Call[ops.Reply], seconds: float) -> ops.Reply | Missing:
    """Return the response, or why there is none."""
    return await _within(client._call(request), seconds)  # noqa: SLF001 - these have no public call.


async def _within(work: Awaitable[_Result], seconds: float) -> _Result | Missing:
    try:
        async with asyncio.timeout(seconds):
            return await work
    except TimeoutError:
        return Missing(f"The cluster did not respond within {seconds:g} s.", is_outage=True)
    except RaftqError as error:
        return Missing(f"{type(error).__name__}: {error}.", is_outage=error.retriable)
