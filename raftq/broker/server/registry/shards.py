"""Serves the operations that add and remove the shards of a federation's registry, and those between shards.

A shard is a member cluster that stores the records whose names hash to its part of the ring. The home cluster
keeps the map of the shards, and has a lost shard's records restored in the others.
"""

from contextlib import suppress
from typing import Final, cast

import msgspec

from raftq.base.env.entropy import secure_bytes
from raftq.base.placement.federation import ClusterRecord, QueueRecord, unknown_cluster
from raftq.base.placement.shards import REBUILT_MAX
from raftq.base.security import scram
from raftq.base.task_groups import together
from raftq.base.wire import operations as ops
from raftq.broker.metadata import MetadataMachine, commands, encode
from raftq.broker.metadata.shard_map import no_shards_error
from raftq.broker.metadata.shard_work import install_command
from raftq.broker.server.access.master_keys import MasterKeys
from raftq.broker.server.registry.links import PeerCluster, ShardLinks, peers_of
from raftq.broker.server.registry.records import command_of
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall
from raftq.errors import AccessDenied, Busy, InvalidArgument, ProtocolError

_BETWEEN_CLUSTERS: Final = (
    commands.InstallShardMap,
    commands.CheckShardSettled,
    commands.ReceiveRecords,
    commands.ActivateRecords,
    commands.PutFederationQueue,
)


def _member(metadata: MetadataMachine, name: str) -> ClusterRecord:
    clusters = metadata.federation[0]  # The member clusters by name.
    if name not in clusters:
        raise unknown_cluster(name, clusters)
    return clusters[name]


class ShardOperations:
    """Handles those operations on the metadata leader."""

    def __init__(self, links: ShardLinks, keys: MasterKeys) -> None:
        self._links = links
        self._keys = keys

    @serves(ops.SHARD_COMMAND)
    async def _command(self, call: ServerCall, fields: ops.ShardCommand) -> ops.Revision:
        if not isinstance(commands.decode(fields["command"], b""), _BETWEEN_CLUSTERS):
            raise AccessDenied("clusters do not send each other this command")
        self._links.role()
        return {"revision": cast("int | None", await call.change(fields["command"]))}

    @serves(ops.INVITE_SHARD)
    async def _invite(self, call: ServerCall, fields: ops.InviteShard) -> ops.Invitation:
        self._links.check_original()
        member = _member(call.metadata, fields["name"])
        if role := call.metadata.shard_role:
            if role.map.shards and fields["home_url"] != role.map.home_url:
                moved = PeerCluster(role.map.home, fields["home_url"], "the home cluster")
                await self._links.check_reachable(moved, await self._keys.token(role.map.token))
            # The shards log in to each other with one token. The map has its id and its SCRAM verifier.
            token_id, verifier = role.map.token, role.map.verifier
        else:
            token_id = f"rqt_{secure_bytes(8).hex()}"
            token, salt = f"{token_id}.{secure_bytes(32).hex()}", secure_bytes(scram.SALT_BYTES)
            verifier = scram.make_verifier(token, salt, scram.TOKEN_ITERATIONS)
            await self._keys.add_token(token)
        home = {"home": self._links.own, "home_url": fields["home_url"]}
        login = {"token": token_id, "verifier": verifier}
        await call.change(command_of("create_shard_map", home | login))
        role = self._links.role()
        return {
            "command": encode(install_command(role, call.metadata.federation[0], member.id)),
            "token": (await self._keys.token(role.map.token)).encode(),
            "is_secured": call.metadata.is_secured,
        }

    @serves(ops.PREPARE_SHARD)
    async def _prepare(self, call: ServerCall, fields: ops.Invitation) -> ops.Empty:
        install = commands.decode(fields["command"], b"")
        token = scram.TOKEN.fullmatch(fields["token"].decode(errors="replace"))
        if not isinstance(install, commands.InstallShardMap) or install.to != self._links.own:
            raise InvalidArgument("this is no invitation for this cluster")
        if token is None or token[1] != install.map.token:
            raise InvalidArgument("this is not the token of the invitation")
        if fields["is_secured"] and not call.metadata.is_secured:
            raise InvalidArgument(
                "the home cluster has users and this one has none, so anyone could change the "
                "registry through it; secure it first"
            )
        peers = peers_of(install.map, install.clusters)
        others = sorted({install.map.home, *install.map.participants} - {install.to})
        await together(self._links.check_reachable(peers[each], token[0]) for each in others)
        await self._keys.add_token(token[0])
        await call.change(install)
        return {}

    @serves(ops.ADD_SHARD)
    async def _add(self, call: ServerCall, fields: ops.ClusterRequest) -> ops.Empty:
        self._links.check_original()
        member, role = _member(call.metadata, fields["name"]), call.metadata.shard_role
        if role and member.id != role.own:
            token = await self._keys.token(role.map.token)
            await self._links.check_reachable(self._links.peer(member.id), token)
        await call.change(command_of(ops.ADD_SHARD.name, fields))
        return {}

    @serves(ops.REMOVE_SHARD)
    async def _remove(self, call: ServerCall, fields: ops.ClusterRequest) -> ops.Empty:
        await call.read()
        self._links.check_original()
        if call.metadata.shard_role is None:
            raise no_shards_error()
        await call.change(command_of(ops.REMOVE_SHARD.name, fields))
        return {}

    @serves(ops.MARK_CLUSTER_LOST)
    async def _mark_lost(self, call: ServerCall, fields: ops.ClusterRequest) -> ops.Empty:
        """Give up a cluster as lost, unless it responds here: perhaps only the client cannot reach it."""
        self._links.role()
        peer = self._links.peer(_member(call.metadata, fields["name"]).id)
        with suppress(Busy, ProtocolError):
            await self._links.call(peer, ops.SHARD_PAGE())
            raise InvalidArgument(f"{peer.title} is not lost: it responds to the home cluster")
        await call.change(command_of(ops.MARK_CLUSTER_LOST.name, fields))
        return {}

    @serves(ops.RESTORE_RECORDS)
    async def _restore(self, call: ServerCall, fields: ops.RestoreRecords) -> ops.Empty:
        """Pass rebuilt records to their new shard, by the steps that the lost shard would have taken."""
        role, lost, receiver = self._links.role(), fields["lost"], fields["to"]
        if not role.is_home or lost not in role.map.lost:
            raise InvalidArgument("only the home cluster restores records, and only lost ones")
        if role.map.ring_epoch != (ring := fields["ring_epoch"]):
            raise Busy("the ring has changed; retry")
        kinds = tuple[tuple[QueueRecord, ...], dict[str, str]]
        try:
            records, creators = msgspec.json.decode(fields["records"], type=kinds)
        except msgspec.DecodeError as error:
            raise InvalidArgument(f"restore_records: {error}") from error
        await self._links.propose(receiver, install_command(role, call.metadata.federation[0], receiver))
        await self._links.propose(receiver, commands.ReceiveRecords(ring, lost, records, creators))
        if fields["is_last"]:
            # The receiver's revisions go on above those of all rebuilt records.
            floor = role.map.rebuilt_revision + REBUILT_MAX
            await self._links.propose(receiver, commands.ActivateRecords(ring, lost, 0, floor))
        return {}
