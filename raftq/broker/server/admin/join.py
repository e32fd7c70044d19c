"""Adds a node to a running cluster, as a new member or in place of a lost one.

Both ends of `join_node` are here: the starting node's, and the cluster's.

With `replace_node`, an empty node takes over from a lost member of the same name. The metadata leader records the new
data directory's identity (its incarnation). The groups then replace the old directory's replicas, and the response
lists those that are still doing so.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, cast

from raftq.base.ids import METADATA_GROUP
from raftq.base.limits import SECOND
from raftq.base.observability.logs import logger
from raftq.base.text.shell_commands import raftq_command
from raftq.base.wire import operations as ops
from raftq.base.wire.handshake import pack_history, unpack_history
from raftq.broker.metadata import JoinNode, MetadataMachine, ReplaceNode
from raftq.broker.server.admin.scaling_operations import check_started
from raftq.broker.server.admin.seed_discovery import Connect, SeedDiscovery
from raftq.broker.server.context import NodeContext
from raftq.broker.server.controller.members import MembershipController
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.router import Router
from raftq.broker.server.routing.server_call import ServerCall
from raftq.errors import Busy, ClusterMismatch, InvalidArgument, RaftqError, UnsupportedVersion
from raftq.log.host import copy_guard
from raftq.log.host.identity import adoption, encode_roster, removal
from raftq.log.host.transport.links import REVERSE_DIAL_SECONDS

_log = logger("raftq.server")

JOIN_SECONDS: Final = 30.0
REJOIN_SECONDS: Final = 2.0
CONTACT_SECONDS: Final = 5.0
WAITING_SECONDS: Final = 1.0
"""The retry interval of a join request, also while a wiped node waits to be replaced."""
FORMER_PEERS_SECONDS: Final = 2 * REVERSE_DIAL_SECONDS + 1.0
"""Every member dials a lost one within this time. Some first wait for two periods to be dialled themselves."""
_POLL_SECONDS: Final = 0.05

Send = Callable[[ops.Join, float], Awaitable[ops.Joined]]
"""Sends a `join_node` request to the cluster as a client, with a timeout in seconds."""


class JoinOperation:
    """Sends and serves `join_node`. A repeated request gets the same response, so either end may crash."""

    def __init__(self, context: NodeContext, router: Router, members: MembershipController) -> None:
        self._context = context
        self._router = router
        self._members = members
        self._joining: asyncio.Task[None] | None = None
        self._is_wiped = False
        context.events.closed.listen(self._stop)

    def _stop(self) -> None:
        if self._joining is not None:
            self._joining.cancel()

    async def await_former_peers(self) -> None:
        """Open the peer port of a node that is about to found a cluster alone, and wait for members to dial it.

        A wiped founder has the arguments of its first start. Without the wait it would confirm sends as a second
        cluster, until the members of the real one reach it.

        Raises: RaftqError, OSError.
        """
        context, host = self._context, self._context.host
        if host.identity.state != "empty" or host.bootstrap_state.is_joining:
            return
        await host.verify(*context.peer_listen())
        _log.info("waiting for former peers before founding a cluster", seconds=FORMER_PEERS_SECONDS)
        clock = context.environment.clock
        deadline = clock.monotonic() + FORMER_PEERS_SECONDS * SECOND
        while not host.is_claimed:
            if context.stopped or clock.monotonic() >= deadline:
                return
            await asyncio.sleep(_POLL_SECONDS)
        # With this file it founds no cluster after a restart either, even if the members are down by then.
        with suppress(OSError):
            copy_guard.record_rival(context.environment.disk, host.identity, has_queues=False)
        host.bootstrap_state.refused(copy_guard.rival_waiting_text(host.identity.name))

    async def run_with_seeds(self, start: Callable[[], Awaitable[None]], connect: Connect) -> None:
        """Start this node with `start`, and find its place among the seeds in the background.

        Raises: RaftqError, OSError.
        """
        discovery = SeedDiscovery(self._context, self._router, connect, request=self._request, accept=self._accept)
        await discovery.check_before_start()
        if not self._context.stopped:
            await start()
        if not self._context.stopped:
            self._joining = self._context.loop.create_task(discovery.run())

    async def run(self, start: Callable[[], Awaitable[None]], send: Send) -> None:
        """Start this node with `start`, and join the cluster.

        A new node opens its ports first, so that it is not added if its address is in use. A node with
        data sends its request first, so that another cluster's directory is left untouched, and starts
        even without a response. A wiped member starts, and retries until it has been replaced.

        Raises: RaftqError, OSError.
        """
        if self._context.host.identity.state == "empty":
            await start()
            joining = self._joining = self._context.loop.create_task(self._join(send))
            while not joining.done() and not self._is_known():  # noqa: ASYNC110 - several sources.
                await asyncio.sleep(_POLL_SECONDS)
            if joining.done() and not joining.cancelled():
                joining.result()
            if self._context.host.identity.cluster:
                await self._await_leader()
            return
        # This asks the members whether the data directory is an outdated copy, as does the `guard`.
        await self._context.host.verify(*self._context.peer_listen())
        try:
            await self._rejoin(send)
        except ClusterMismatch:
            # The URL may reach a wiped member that bootstrapped a new cluster. A probe stops it.
            await self._context.host.guard.verify()
            await self._rejoin(send)
        await start()

    async def _rejoin(self, send: Send) -> None:
        try:
            self._accept(await send(self._request(), REJOIN_SECONDS))
        except ClusterMismatch:
            raise
        except (RaftqError, OSError) as error:
            _log.warning("join request failed; using the stored members", reason=str(error))

    def _is_known(self) -> bool:
        """Whether the cluster knows this node as a member, even if no node in the URL responds."""
        host = self._context.host
        has_contact = bool(host.identity.cluster or host.bootstrap_state.problem)
        # `is_claimed`: a cluster has dialled this node while it was empty.
        return self._is_wiped or (host.is_claimed and has_contact)

    async def _join(self, send: Send) -> None:
        host = self._context.host
        while not self._context.stopped and not host.identity.cluster:
            try:
                response = await send(self._request(), JOIN_SECONDS)
                if response.get("waiting"):
                    self._is_wiped = True
                    host.bootstrap_state.refused(copy_guard.rival_waiting_text(host.identity.name))
                else:
                    self._accept(response)
                    return
            except (RaftqError, OSError) as error:
                if not self._is_known():
                    if isinstance(error, RaftqError):
                        error.args = (f"cannot join the cluster: {error}",)
                    raise
                _log.warning("join request failed", reason=str(error))
            await asyncio.sleep(WAITING_SECONDS)

    async def _await_leader(self) -> None:
        """Wait briefly for the metadata leader, so that the next command finds this node up."""
        for _ in range(round(CONTACT_SECONDS / _POLL_SECONDS)):
            if self._context.stopped or self._router.is_reachable(METADATA_GROUP):
                return
            await asyncio.sleep(_POLL_SECONDS)
        address = str(self._context.peer_address())
        _log.warning("joined, but no leader has connected; check the peer address", address=address)

    def _request(self) -> ops.Join:
        """The fields with which this node asks to join, or to learn the current members."""
        config, identity = self._context.config, self._context.host.identity
        host, port = self._context.peer_address()
        # The data directory's history, by which members tell it from an outdated copy.
        lineage = self._context.host.lineage(identity.name)
        fields: ops.Join = {
            "name": identity.name,
            "incarnation": identity.incarnation,  # The random id of the data directory.
            "cluster": f"{identity.cluster:032x}" if identity.cluster else "",
            "host": host,
            "port": port,
            "labels": config.labels,
            "feature_level": config.max_feature_level,
        }
        if lineage:
            fields["history"] = pack_history(lineage.history)
        return fields

    def _accept(self, response: ops.Joined) -> None:
        if self._context.stopped:
            return
        host = self._context.host
        if host.identity.state == "empty":
            host.bootstrap_state.accept_adoption(dict(response))
        elif host.identity.state == "active":
            self._members.learn(response)

    @serves(ops.JOIN_NODE)
    async def _serve(self, call: ServerCall, fields: ops.Join) -> ops.Joined:
        check_started(call)
        identity, name = self._context.host.identity, fields["name"]
        if fields["cluster"] not in ("", f"{identity.cluster:032x}"):
            raise ClusterMismatch(
                f"the data directory of node {name!r} belongs to another cluster "
                f"({fields['cluster']}, not {identity.cluster:032x}); join with an empty --data, "
                "or correct --join"
            )
        if fields["incarnation"] in identity.removed:
            raise removal(name)
        if fields["feature_level"] < identity.level:
            raise UnsupportedVersion(
                f"the cluster needs feature level {identity.level} and node {name!r} supports "
                f"{fields['feature_level']}; upgrade it, or remove --max-feature-level"
            )
        if fields["cluster"]:
            history = unpack_history(fields.get("history") or b"")
            self._context.host.guard.check_history(name, fields["incarnation"], history)
        address = (fields["host"], fields["port"])
        holder = next((m for m in identity.members if (m.host, m.port) == address), None)
        if holder and holder.name == name and holder.incarnation == fields["incarnation"]:
            return self._response(fields)  # Without a quorum, which may depend on the caller.
        call.lead(METADATA_GROUP)
        if holder is not None and holder.name != name:
            raise InvalidArgument(f"node {holder.name!r} already has the peer address {holder.host}:{holder.port}")
        if self._awaits_replacement(fields, is_same_address=holder is not None):
            self._context.host.links.note_candidate(name, fields["incarnation"])
            return {"waiting": True}
        await call.change(self._command(fields))
        return self._response(fields)

    def _awaits_replacement(self, fields: ops.Join, *, is_same_address: bool) -> bool:
        """Whether an empty node has the name of a member that is gone."""
        host, name = self._context.host, fields["name"]
        known = self._router.metadata().node(name)
        is_running = name == host.identity.name or name in host.links.up()
        return (
            not fields["cluster"]
            and known is not None
            and known.incarnation != fields["incarnation"]
            and (is_same_address or not is_running)
        )

    def _command(self, fields: ops.Join) -> JoinNode:
        name, host = fields["name"], self._context.host
        known = self._router.metadata().node(name)
        if fields["cluster"] and known is None:
            raise removal(name)
        is_running = name == host.identity.name or name in host.links.up()
        if known is not None and known.incarnation == fields["incarnation"] and is_running:
            raise ClusterMismatch(
                f"node {name!r} is already running at another address; never start a copy of a data directory"
            )
        return JoinNode(
            name=name,
            incarnation=fields["incarnation"],
            host=fields["host"],
            port=fields["port"],
            labels=fields["labels"],
        )

    def _response(self, fields: ops.Join) -> ops.Joined:
        identity = self._members.current(self._router.metadata())
        member = identity.member(fields["name"])
        if member is None or member.incarnation != fields["incarnation"]:
            raise Busy("the members are changing", retry_after=0.1)
        if fields["cluster"]:
            return cast("ops.Joined", encode_roster(identity))
        response = adoption(identity, member)  # What lets an empty data directory become active.
        if response is None:
            raise ClusterMismatch(
                f"node {member.name!r} has lost its data; move its --data aside, start it with an "
                f"empty one, and run: {raftq_command('cluster replace', member.name)}"
            )
        return response


@serves(ops.REPLACE_NODE)
async def _replace_node(call: ServerCall, fields: ops.NodeRequest) -> ops.Replaced:
    name, host = fields["name"], call.context.host
    known = call.metadata.node(name)
    if known is None or host.identity.member(name) is None:
        raise InvalidArgument(f"no member of this cluster is called {name!r}")
    is_up = name == host.identity.name or host.links.link(name).is_up
    successor = None if is_up else host.links.candidate(name)
    if successor is not None:
        await call.change(ReplaceNode(name, incarnation=known.incarnation, successor=successor))
    groups = _changing_on(call.metadata, name)
    if successor is not None or groups:
        return {"node": name, "groups": groups}
    if is_up:
        raise InvalidArgument(f"node {name!r} is up; only a lost node can be replaced")
    raise InvalidArgument(
        f"no replacement for node {name!r} is waiting: start a node of that name, at "
        "the same peer address, with an empty --data, then retry"
    )


def _changing_on(machine: MetadataMachine, name: str) -> list[int]:
    """The groups in which a replica of the node's previous incarnation is still being replaced."""
    known = machine.node(name)
    return [
        group.group
        for group in machine.groups()
        if known is not None and any(r.node == name and r.incarnation != known.incarnation for r in group.leaving)
    ]
