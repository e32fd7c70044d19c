"""Reads a federation's registry across its shards, the clusters that each store a part of its records.

`records.py` calls it with this cluster's own page of results, which has the shard map. A lookup follows the
page's `elsewhere` to the shard that owns the name. A listing merges the pages of all shards, and fails with
Busy if records moved between them meanwhile.
"""

from itertools import chain
from operator import attrgetter
from typing import Final

import msgspec

from raftq.base.placement.federation import ClusterRecord, QueueRecord
from raftq.base.placement.shards import ShardMap
from raftq.base.task_groups import together
from raftq.base.wire import operations as ops
from raftq.broker.server.admin.federation import fill
from raftq.broker.server.registry.links import PeerCluster, ShardLinks, peers_of
from raftq.errors import Busy

_BEFORE_ALL: Final = 1
"""No queue has this revision, because its cluster was registered first."""
_RETRY_SECONDS: Final = 0.02


def peers_in(page: ops.RegistryPage) -> dict[str, PeerCluster]:
    clusters = msgspec.convert(page["clusters"], list[ClusterRecord])
    return peers_of(msgspec.convert(page["map"], ShardMap), clusters)


def _lost_error() -> Busy:
    return Busy("a shard of the registry is lost, and not rebuilt yet; see `raftq federation status`")


async def locate(links: ShardLinks, page: ops.RegistryPage, fields: ops.GetRegistry) -> ops.RegistryPage:
    """Follow `elsewhere` to the page of a cluster that serves the request. Raises: Busy."""
    asked = {page["shard"]}
    waiting: list[PeerCluster] = []
    problem = Busy("the record is moving to another shard; retry", retry_after=_RETRY_SECONDS)
    while "elsewhere" in page:
        others = [each for each in page["elsewhere"] if each not in page["map"]["lost"]]
        if len(others) < len(page["elsewhere"]):
            problem = _lost_error()
        waiting[:0] = map(peers_in(page).__getitem__, others)
        while True:
            if not (left := [each for each in waiting if each.id not in asked]):
                raise problem
            peer = min(left, key=lambda each: links.has_failed(each.id))
            asked.add(peer.id)
            try:
                page = await links.call(peer, ops.SHARD_PAGE(**fields))
                break
            except Busy as error:
                problem = error
    return page


async def gather(links: ShardLinks, first: ops.RegistryPage, after: int) -> ops.RegistryPage:
    """Merge the next page of all shards' queues after a revision. `first` is one cluster's page. Raises: Busy."""
    merged: ops.RegistryPage = {**first, "queues": [], "next": _BEFORE_ALL}
    if not after:  # Clients read this page to connect, which must not need every shard.
        return merged
    pages = await _all_pages(links, first, ops.SHARD_PAGE(after=after))
    end = min((page["next"] for page in pages if page["next"] is not None), default=None)
    found = chain.from_iterable(page["queues"] for page in pages)
    wanted = msgspec.convert([row for row in found if not end or row[1] <= end], list[QueueRecord])
    rows, is_full = fill(sorted(wanted, key=attrgetter("revision")))
    merged["queues"] = msgspec.to_builtins(rows)
    merged["next"] = rows[-1].revision if is_full else end
    clusters = {row[0]: row for page in reversed(pages) for row in page["clusters"]}
    merged["clusters"] = sorted(clusters.values())
    return merged


async def gather_names(
    links: ShardLinks, first: ops.RegistryPage, fields: ops.GetRegistryPage
) -> tuple[list[str], str | None]:
    """The names of all shards from `start` on, and the next start. Raises: Busy."""
    pages = [await locate(links, first, fields) if "elsewhere" in first else first]
    if is_sharded(pages[0]):
        pages = await _all_pages(links, pages[0], ops.SHARD_PAGE(**fields))
    end = min(filter(None, (page["next_name"] for page in pages)), default=None)
    names = (row[0] for page in pages for row in page["queues"])
    return sorted(name for name in names if end is None or name < end), end


def is_sharded(page: ops.RegistryPage) -> bool:
    return "map" in page and bool(page["map"]["shards"] or page["map"]["previous"])


async def _all_pages(
    links: ShardLinks, first: ops.RegistryPage, request: ops.Call[ops.RegistryPage]
) -> list[ops.RegistryPage]:
    shards, peers = msgspec.convert(first["map"], ShardMap), peers_in(first)
    if shards.unrebuilt:
        raise _lost_error()
    others = [peers[each] for each in shards.participants if each != first["shard"]]
    pages = [first, *await together(links.call(peer, request) for peer in others)]
    if not _covers_all(shards, pages):
        raise Busy("records are moving between shards; retry", retry_after=_RETRY_SECONDS)
    return pages


def _covers_all(shards: ShardMap, pages: list[ops.RegistryPage]) -> bool:
    """Whether each name was served by exactly one of the pages, which were read at different times."""
    phases = {(page["shard"], peer): phase for page in pages for peer, phase in page["handovers"]}
    return all(page["map"]["ring_epoch"] == shards.ring_epoch for page in pages) and all(
        (phases.get((sender, receiver)) in {"serving", "frozen"}) == ((receiver, sender) in phases)
        for sender, receiver in shards.handovers()
    )
