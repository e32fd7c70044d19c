"""Tells what the loss of some nodes would do, counting only on nodes that pass the trial.

It is for `raftq cluster what-if`. The operation `what_if` alone ignores the trial.
"""

from collections.abc import Sequence
from typing import NamedTuple

from raftq.base.wire import operations as ops
from raftq.checks.trial import TRIAL_SECONDS, direct_links, failures, run_trials
from raftq.client.client import AsyncClient
from raftq.client.transport.paging import fetch_pages
from raftq.client.transport.queue_info import queue_info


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
