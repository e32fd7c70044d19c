"""Has the nodes run their trials, for `raftq cluster check`, `what-if` and `wait-to-stop`."""

import asyncio
from typing import Final

from raftq.base.placement.trial import TrialResults
from raftq.base.wire import operations as ops
from raftq.client.client import AsyncClient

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
