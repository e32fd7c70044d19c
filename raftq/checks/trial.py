"""Has the nodes run their trials, for `raftq cluster check`, `what-if` and `wait-to-stop`.

`tried_impact` tells what the loss of some nodes would do, counting only on nodes that pass the trial. The operation
`what_if` alone ignores the trial.
"""

import asyncio
from collections.abc import Sequence
from typing import Final, NamedTuple

from raftq.base.placement.quorum import TrialResults
from raftq.base.wire import operations as ops
from raftq.client.client import AsyncClient
from raftq.client.transport.router_cache import queue_info
from raftq.client.transport.routing import fetch_pages

TRIAL_SECONDS: Final = 60.0
"""Longer than a node's deadlines, unless it is tuned for very slow links."""

_POLL_SECONDS: Final = 0.2
_OTHER_NODE_SECONDS: Final = 3.0


async def run_trials(client: AsyncClient, status: ops.Status, seconds: float) -> TrialResults:
    """Return the results. A trial that has not ended after about `seconds` is pending.

    Raises: RaftqError.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + seconds
    finished: dict[str, ops.NodeTrial] = {}
    while True:
        reply = await _request(client, members=len(status["nodes"]))
        # A node that has finished soon begins again, so slow ones might never be finished together.
        finished |= {name: trial for name, trial in reply["nodes"].items() if not trial["is_pending"]}
        nodes = {name: finished.get(name, trial) for name, trial in reply["nodes"].items()}
        results = _results_of(nodes)
        if not results.pending or loop.time() >= deadline:
            return results
        await asyncio.sleep(_POLL_SECONDS)


async def _request(client: AsyncClient, *, members: int) -> ops.ClusterTrial:
    """Return the trials as they stand."""
    router = client._router  # noqa: SLF001 - the trial has no public call.
    reply = await router.call(ops.CLUSTER_TRIAL(), client.timeout)
    if 2 * len(reply["nodes"]) > members:
        return reply
    # The node that was asked is cut off from most. Another may try more nodes.
    others = await router.ask_all(ops.CLUSTER_TRIAL(), router.allow(_OTHER_NODE_SECONDS))
    return max([reply, *others], key=lambda each: len(each["nodes"]))


def _results_of(trials: dict[str, ops.NodeTrial]) -> TrialResults:
    """Combine the nodes' responses. A connection to a node that did not respond says nothing about its caller."""
    pending = frozenset(name for name, trial in trials.items() if trial["is_pending"])
    return TrialResults(
        tried=frozenset(trials) - pending,
        pending=pending,
        disks={name: why for name, trial in trials.items() if (why := trial.get("disk"))},
        connections={
            (name, peer): why
            for name, trial in trials.items()
            for peer, why in trial["peers"].items()
            if peer in trials
        },
        unreachable_for_itself=frozenset(name for name in trials if trials[name].get("itself")),
    )


def direct_links(status: ops.Status) -> dict[str, list[str]] | None:
    """While a link is cut: the nodes that each reaches directly."""
    cuts = [{*link["nodes"]} for link in status["cut_links"]]
    if not cuts:
        return None
    names = [node["name"] for node in status["nodes"]]
    return {name: [other for other in names if {name, other} not in cuts] for name in names}


def failures(results: TrialResults, status: ops.Status) -> list[str]:
    """Say in a sentence each what has failed."""
    addresses = {node["name"]: node["peer"] for node in status["nodes"]}

    def located(name: str) -> str:
        return f"{name} at {addresses[name]}" if name in addresses else name

    texts = [f"Node {name} cannot write: {why}." for name, why in sorted(results.disks.items())]
    # A connection with another node that is at fault may give a misleading reason, so those come last.
    calls = sorted(results.failed_connections, key=lambda each: {each.caller, each.target} <= results.failed)
    for name in sorted(results.faults.unreachable):
        call = next(each for each in calls if each.target == name)
        texts.append(f"No peer can connect to node {located(name)}. From {call.caller}: {call.reason}.")
    for name in sorted(results.faults.unable_to_call):
        call = next(each for each in calls if each.caller == name)
        texts.append(f"Node {name} can connect to no peer. To {located(call.target)}: {call.reason}.")
    texts += [
        f"Node {each.caller} cannot connect to {located(each.target)}: {each.reason}." for each in results.faults.others
    ]
    return texts


class TriedImpact(NamedTuple):
    """The impact, and a sentence for each failure in the trial."""

    impact: ops.Impact
    failures: list[str]


async def tried_impact(client: AsyncClient, names: Sequence[str]) -> TriedImpact:
    """Return the impact of losing the nodes `names`. Raises: RaftqError."""
    status = await client.status()
    trial = await run_trials(client, status, TRIAL_SECONDS)
    impact = await client.cluster.what_if(*names)
    absent, linked = {*impact["nodes"], *trial.pending}, direct_links(status)
    endangered = set()
    for group in impact["groups"]:
        dependable = trial.most_connected(group["left"], without=absent, linked=linked)
        if group["quorum"] and dependable <= len(group["voters"]) // 2:
            group["quorum"] = False
            endangered.add(group["group"])
    if endangered:
        pages = await fetch_pages(client._call, ops.LIST_QUEUES())  # noqa: SLF001 - no public call has the groups.
        queues = [queue_info(queue) for page in pages for queue in page["queues"]]
        affected = {each.name for each in queues if not endangered.isdisjoint(each.groups)}
        impact["queues"] = sorted(affected.union(impact["queues"]))
        impact["safe"] = False
    texts = failures(trial, status)
    left = {name for group in impact["groups"] for name in group["left"]}
    if late := left - trial.tried:
        texts.append(f"The trial has no result yet from {', '.join(sorted(late))}.")
    return TriedImpact(impact, texts)
