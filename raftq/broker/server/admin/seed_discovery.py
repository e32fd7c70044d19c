"""Implements `--seeds`: a node finds its cluster from a list of names, which is the same on every node.

The seeds are the node's initial members, so bootstrap creates a cluster only if every one of them is
connected and empty. Beside that, a node without data polls the other seeds as an admin client:

    a seed is in a cluster that has no member of this name    ->  join_node
    it has one, and all its groups have a quorum without it   ->  replace_node
    it has one, and a group needs it                          ->  wait

Replacing refuses the old data directory for good. So while a group may need that directory, only the
operator can give it up. An empty node never votes in any case: see `log/host/bootstrap.py`.

A node with data takes its peer address from its own seed (`NodeContext.peer_address`), so a directory that
began as one node can be joined. While it needs no other node for a quorum, no election can keep it from
being a second cluster. So it polls the seeds too, and stops if one has another cluster or refuses its directory.
A single node may be a copy from before its cluster grew, so it elects no leader until a majority of the seeds,
itself included, has responded without objection.
"""

import asyncio
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from itertools import cycle
from typing import Final, Protocol

from raftq.base.addresses import Address
from raftq.base.backoff import Backoff
from raftq.base.ids import METADATA_GROUP
from raftq.base.observability.logs import logger
from raftq.base.text.shell_commands import raftq_command
from raftq.base.wire import operations as ops
from raftq.broker.server.context import NodeConfig, NodeContext
from raftq.broker.server.routing.router import Router
from raftq.errors import AccessDenied, AuthenticationFailed, ClusterMismatch, NoQuorum, RaftqError, TlsError
from raftq.log.host import Member

_log = logger("raftq.server")

REQUEST_SECONDS: Final = 3.0
_POLL_SECONDS: Final = (REQUEST_SECONDS, REQUEST_SECONDS, REQUEST_SECONDS, 5 * REQUEST_SECONDS)
"""The timeouts of successive polls, in a cycle. A seed that is down holds a poll up for that long, but
a slow cluster responds only within the longest."""
_START_SECONDS: Final = 1.0
"""How long a seed that is down delays the start of a cluster of one node."""
_BACKOFF_SECONDS: Final = Backoff(first=0.25, limit=3.0)


class _ClusterApi(Protocol):
    async def join(self, request: ops.Join) -> ops.Joined: ...

    async def what_if(self, *names: str) -> ops.Impact: ...


class AdminClient(Protocol):
    """The part of the client library that discovery uses."""

    @property
    def cluster(self) -> _ClusterApi: ...

    async def status(self) -> ops.Status: ...

    async def replace_node(self, name: str) -> list[int]: ...


Connect = Callable[[str, float], AbstractAsyncContextManager[AdminClient]]
"""Returns a client of the node on this host, with this timeout in seconds."""


class SeedDiscovery:
    """Polls the seeds. `request` returns this node's join request, and `accept` applies the response."""

    def __init__(
        self,
        context: NodeContext,
        router: Router,
        connect: Connect,
        *,
        request: Callable[[], ops.Join],
        accept: Callable[[ops.Joined], None],
    ) -> None:
        self._context = context
        self._router = router
        self._connect = connect
        self._request = request
        self._accept = accept
        self._name = context.config.name
        self._seeds = [each for each in context.config.members if each.name != self._name]
        self._bootstrap = context.host.bootstrap_state
        self._bootstrap.seeds = context.config.members
        context.host.links.seeds = {seed.name: seed for seed in self._seeds}
        self._limits = cycle(_POLL_SECONDS)
        self._seconds = REQUEST_SECONDS

    async def check_before_start(self) -> None:
        """Keep a cluster of one node from acknowledging messages beside the cluster of its seeds.

        Raises: ClusterMismatch.
        """
        identity = self._context.host.identity
        if identity.state == "active" and len(identity.members) == 1:
            self._seconds = _START_SECONDS
            await self._check_no_other_cluster()
            if self._seeds:
                self._context.host.hold_elections(is_held=True)
                _log.warning("waiting for the other seeds", reason=alone_text(self._context.config))

    async def run(self) -> None:
        """Poll the seeds until this node is a member, has a link, and reaches the metadata leader."""
        host, pauses = self._context.host, _BACKOFF_SECONDS.pauses()
        while self._seeds:
            await asyncio.sleep(next(pauses))
            state = host.identity.state
            has_leader = state == "active" and self._router.is_reachable(METADATA_GROUP)
            if has_leader and host.links.up():
                return
            self._seconds = next(self._limits)
            try:
                if state == "empty":
                    await self._enter()
                elif host.is_holding_elections:
                    await self._end_hold_if_safe()
                elif has_leader:
                    await self._stop_beside_other_cluster()
                elif state == "active":
                    await self._learn_members()
            except (AuthenticationFailed, AccessDenied) as error:
                self._explain(f"cannot join the cluster: {error}; check RAFTQ_ADMIN_PASSWORD")
            except (RaftqError, OSError) as error:
                self._explain(f"cannot join the cluster: {error}")

    def _explain(self, reason: str) -> None:
        if self._context.host.identity.state == "empty" and reason != self._bootstrap.explanation:
            self._bootstrap.explanation = reason
            _log.warning("waiting to join the cluster", reason=reason)

    async def _enter(self) -> None:
        seed = await self._find(self._seeds)
        if seed is None or self._context.host.identity.state != "empty":
            return
        async with self._connect(seed.host, self._seconds) as client:
            response = await client.cluster.join(self._request())
            if response.get("waiting"):
                if groups := _groups_that_need(self._name, await client.cluster.what_if(self._name)):
                    self._explain(_needed_text(self._name, groups))
                    return
                _log.warning("data directory is empty; replacing the member", node=self._name)
                await client.replace_node(self._name)
                response = await client.cluster.join(self._request())
            if not response.get("waiting"):
                self._accept(response)

    async def _end_hold_if_safe(self) -> None:
        """Let a single node lead once enough seeds have shown that its cluster has not continued without it."""
        host = self._context.host
        # On the peer port, because an empty node cannot verify a login.
        welcomes = await asyncio.gather(*map(host.links.probe, self._seeds))
        agreeing = sum(
            welcome is not None and welcome.node == seed.name and welcome.cluster in {0, host.identity.cluster}
            for seed, welcome in zip(self._seeds, welcomes, strict=True)
        )
        self._seconds = REQUEST_SECONDS
        await self._stop_beside_other_cluster()
        if 2 * (agreeing + 1) > len(self._seeds) + 1 and not self._context.stopped:
            host.hold_elections(is_held=False)

    async def _stop_beside_other_cluster(self) -> None:
        try:
            await self._check_no_other_cluster()
        except ClusterMismatch as error:
            if not self._context.host.links.up():
                self._context.host.refuse_to_run(error)

    async def _check_no_other_cluster(self) -> None:
        """Raise ClusterMismatch if a seed has another cluster, or a later state of this one without this directory."""
        results = await asyncio.gather(*map(self._status, self._seeds))
        identity = self._context.host.identity
        for seed, result in zip(self._seeds, results, strict=True):
            if self._is_wrong_password(result) and identity.member(seed.name) is None:
                raise ClusterMismatch(_other_password_text(self._name, seed.name))
        earlier = {f"{cluster:032x}" for cluster in identity.earlier_clusters}
        for seed, status in _active(self._seeds, results).items():
            if status["cluster"] in earlier:
                continue  # This node was recovered or relocated, and the seed was left behind.
            if status["cluster"] != f"{identity.cluster:032x}":
                raise ClusterMismatch(_two_clusters_text(self._name, seed.name))
            if identity.member(seed.name) is None:
                await self._check_directory(seed, status)

    def _is_wrong_password(self, result: ops.Status | RaftqError) -> bool:
        """Only a node in a cluster can verify a password. An empty one may refuse a client that gives none."""
        has_password = self._context.config.admin_verifier is not None
        return has_password and isinstance(result, AuthenticationFailed)

    async def _check_directory(self, seed: Member, status: ops.Status) -> None:
        """Ask a member that this node does not know whether this directory is current. Raises: ClusterMismatch."""
        try:
            await self._rejoin(seed)
        except ClusterMismatch as error:
            members = ", ".join(each["name"] for each in status["nodes"])
            raise ClusterMismatch(
                f"the cluster has grown to {members} since this data directory was in use. Start node "
                f"{self._name!r} on its newest directory, or with an empty --data. Node "
                f"{seed.name!r} says: {error}"
            ) from None
        except (RaftqError, OSError) as error:
            _log.warning("join request failed; using the stored members", reason=str(error))

    async def _learn_members(self) -> None:
        """Exchange addresses with a seed, on its client port, if the peer links may not suffice.

        The nodes that joined while this one was down may be the only ones that run. And members
        refuse the links of a node that has moved, if its certificate covers only its new host.
        """
        identity = self._context.host.identity
        own = identity.member(self._name)
        has_moved = own is not None and (own.host, own.port) != self._context.peer_address()
        seeds = [seed for seed in self._seeds if has_moved or identity.member(seed.name) is None]
        if seed := await self._find(seeds):
            await self._rejoin(seed)

    async def _rejoin(self, seed: Member) -> None:
        async with self._connect(seed.host, self._seconds) as client:
            self._accept(await client.cluster.join(self._request()))

    async def _find(self, seeds: list[Member]) -> Member | None:
        """A seed that belongs to a cluster, preferably one that knows its metadata leader.

        Raises: RaftqError if there is none and a seed refuses this node, if there are two clusters,
        or if this node is empty and the cluster has no leader to admit it.
        """
        results = await asyncio.gather(*map(self._status, seeds))
        found = _active(seeds, results)
        if len({status["cluster"] for status in found.values()}) > 1:
            names = ", ".join(seed.name for seed in found)
            raise ClusterMismatch(
                f"the seeds {names} do not all belong to the same cluster; keep the data of one "
                "cluster, and start the other nodes with an empty --data"
            )
        if found:
            best = max(found, key=lambda seed: _has_leader(found[seed]))
            if not _has_leader(found[best]) and self._context.host.identity.state == "empty":
                raise NoQuorum(_no_leader_text(found[best]))
            return best
        for result in results:
            if isinstance(result, (AuthenticationFailed, AccessDenied, ClusterMismatch, TlsError)):
                raise result
        self._bootstrap.explanation = None
        return None

    async def _status(self, seed: Member) -> ops.Status | RaftqError:
        try:
            async with self._connect(seed.host, self._seconds) as client:
                status = await client.status()
        except RaftqError as error:
            return error
        # A stale DNS record can lead to another cluster's node, even to one of the same name.
        peer = next(each["peer"] for each in status["nodes"] if each["name"] == status["node"])
        if (status["node"], peer.lower()) != (seed.name, f"{seed.host}:{seed.port}".lower()):
            return ClusterMismatch(
                f"{seed.host} leads to node {status['node']!r} with the peer address {peer}, "
                f"not to the seed {seed.name}={Address(seed.host, seed.port)}. If it is that seed, "
                "start it with the same --seeds"
            )
        return status


def _active(seeds: list[Member], results: list[ops.Status | RaftqError]) -> dict[Member, ops.Status]:
    """Return the status of each seed that belongs to a cluster."""
    return {
        seed: result
        for seed, result in zip(seeds, results, strict=True)
        if not isinstance(result, RaftqError) and result["state"] == "active"
    }


def alone_text(config: NodeConfig) -> str:
    """Why a single node whose seeds have not responded does not serve."""
    others = ", ".join(seed.name for seed in config.members if seed.name != config.name)
    return (
        f"node {config.name!r} has the data of a single node, and waits for its seeds ({others}), which may have "
        "newer data. Start them. To run it alone, list only this node in --seeds"
    )


def _two_clusters_text(name: str, seed: str) -> str:
    return (
        f"node {name!r} and its seed {seed!r} have the data of two different clusters, which cannot "
        f"be merged. Start one of them with an empty --data, and it joins the other. Keep its old "
        "directory: `raftq replay` copies the messages from there"
    )


def _other_password_text(name: str, seed: str) -> str:
    return (
        f"node {name!r} has the data of a single node, and its seed {seed!r} is in a cluster with "
        "another admin password. Give every seed that cluster's password in RAFTQ_ADMIN_PASSWORD, "
        "or correct --seeds"
    )


def _has_leader(status: ops.Status) -> bool:
    return any(each["group"] == METADATA_GROUP and each["leader"] for each in status["groups"])


def _no_leader_text(status: ops.Status) -> str:
    if len(status["nodes"]) == 1:  # No node is lost, so a recovery would be the wrong advice.
        return status["problem"] or f"node {status['node']!r} has not elected itself yet"
    return (
        "its metadata group has no leader; bring back a majority of the nodes with "
        "their data, or see `raftq cluster recover`"
    )


def _groups_that_need(name: str, impact: ops.Impact) -> list[int]:
    return [g["group"] for g in impact["groups"] if name in g["voters"] and not g["quorum"]]


def _needed_text(name: str, groups: list[int]) -> str:
    return (
        f"node {name!r} has lost its data, and group(s) {', '.join(map(str, groups))} have no quorum "
        "without it. Bring back their other nodes or the old data directory, or give that "
        f"directory up with: {raftq_command('cluster replace', name)}"
    )
