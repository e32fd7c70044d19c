"""Cluster bootstrap, in two phases so that an empty data directory never votes.

`Host` runs this protocol over its peer links. Every node starts with the same member list. The first
member by name coordinates:

    all report "empty" and the same list   ->  Prepare(cluster id, members, incarnations)
    each stores that ("prepared")          ->  Prepared
    all are prepared                       ->  Activate; each stores "active"

An incarnation is the random id of a data directory. Only an active node runs its replica of group 0, the
metadata group, so only it can vote. Crashes are harmless because:

1. While no node is active, nothing is promised. The coordinator may prepare again, and members accept that.
2. Once any node is active, all were prepared with that same list. A prepared member that meets an
   active member of its cluster activates itself.
3. An active cluster refuses a member whose incarnation it does not know: a wiped directory is a
   different node. A node with a different list is refused with a ClusterMismatch that names it.
4. Once group 0 records that such a node replaces a member, its links are accepted and its peers send
   Adopt(members, initial members, its replica of group 0). The node creates that replica as a
   non-member and becomes active; it learns the rest from group 0. Adopt never founds a cluster, and
   is idempotent. A joining node gets the same fields in response to its request on the client port.

The prepared list is group 0's first configuration, at index 0. It is not a log entry.
"""

from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from typing import Any

from raftq.base.addresses import Address
from raftq.base.ids import ClusterId, NodeIncarnation
from raftq.base.limits import LOWEST_LIVE_LEVEL
from raftq.base.observability.logs import logger
from raftq.base.process_names import further_processes
from raftq.base.text.quantities import counted
from raftq.base.text.shell_commands import raftq_command
from raftq.base.wire import cbor
from raftq.errors import ClusterMismatch, ProtocolError
from raftq.log.host.identity import Identity, Member, adoption, advanced, decode_relocation, too_old_for_rolling

_log = logger("raftq.host")


class Bootstrap:
    """One node's side of bootstrap. `send` sends a message to a peer; `save` stores the identity.

    `founding` is called on the coordinator while all members are connected and none is active.
    """

    def __init__(
        self,
        identity: Identity,
        *,
        save: Callable[[Identity], None],
        send: Callable[[str, bytes], None],
        mint: Callable[[], ClusterId],
        founding: Callable[[], None],
        activating: Callable[[Identity], None],
        activated: Callable[[Identity], None],
    ) -> None:
        self.identity = identity
        self._save = save
        self._send = send
        self._new_cluster_id = mint
        self._founding = founding
        self._activating = activating
        self._activated = activated
        self._reports: dict[str, dict[str, Any]] = {}
        self._list_problem: str | None = None
        self._configured: dict[str, str] = {}
        self.is_joining = False
        """The node asks an existing cluster to add it, and must not found one."""
        self.seeds: tuple[Member, ...] = ()
        """The list of --seeds, which should name every member."""
        self.explanation: str | None = None
        """What an empty node with seeds waits for. It says more than a peer's refusal."""
        self._problem: str | None = None

    @property
    def problem(self) -> str | None:
        """Why the cluster cannot form, for the status and logs; None if nothing prevents it."""
        return (self.explanation if self.identity.state == "empty" else None) or self._problem

    @property
    def _coordinator(self) -> str:
        return self.identity.members[0].name

    def begin(self) -> None:
        """Call once the node listens. A single-node cluster becomes active at once."""
        self._coordinate()

    def check_members(self, configured: Mapping[str, str]) -> None:
        """Warn if the configured members (name to HOST:PORT) are not the stored ones."""
        self._configured = dict(configured)
        for warning in self.warnings():
            _log.warning("configured members differ from stored members", reason=warning)

    def warnings(self) -> list[str]:
        """Configuration problems that do not keep the node from serving."""
        if self.seeds:
            return [*self._moved_seeds(), *self._unlisted_members()]
        members = self._members_to_list(self._configured)
        stored = _format_members({m.name: f"{m.host}:{m.port}" for m in members})
        configured = _format_members(self._configured)
        if not configured or configured == stored or self.identity.state == "empty":
            return []
        warning = (
            f"the --cluster list ({configured}) differs from the members stored on node "
            f"{self.identity.name!r} ({stored}) and is ignored: the cluster has "
            f"{counted(len(self.identity.members), 'node')}. Editing --cluster does not add, remove or move "
            "nodes (see --join, `raftq cluster remove NAME`, --peer-advertise and `raftq cluster relocate`); "
            "correct it or leave it out"
        )
        return [warning]

    def remedy(self) -> str | None:
        """Say what to do if the configured members may never become one cluster."""
        identity = self.identity
        if self.seeds and identity.state == "empty" and self.explanation is None:
            return (
                "start all seeds with the same --seeds, and with the same port in --listen, on an "
                "address that the others can reach"
            )
        others = sorted(self._configured.keys() - {identity.name})
        grow = "give every node --seeds in place of --cluster, and the empty ones join it"
        if others and identity.state == "empty":
            return f"--cluster needs all its nodes to be empty; if one has a cluster's data, {grow}"
        has_always_been_alone = len(identity.members) == 1 and not identity.removed
        if others and has_always_been_alone:
            return (
                f"the data directory of node {identity.name!r} is a cluster of one node, to which "
                f"--cluster cannot add {', '.join(others)}; {grow}"
            )
        return None

    def _members_to_list(self, listed: Collection[str]) -> list[Member]:
        """Return the members that a configured list should name: all but a listed node's extra --processes."""
        hosts = {member.name: member.host for member in self.identity.members}
        implied = {name for first in listed for name in further_processes(first, hosts)}
        return [m for m in self.identity.members if m.name in listed or m.name not in implied]

    def _moved_seeds(self) -> list[str]:
        """Warn of each member that --seeds lists at another address than the stored one."""
        warnings = []
        for seed in self.seeds:
            member = self.identity.member(seed.name)
            if member is None or (member.host.lower(), member.port) == (seed.host.lower(), seed.port):
                continue
            given = str(Address(seed.host, seed.port))
            warnings.append(
                f"the member {member.name} has the peer address {Address(member.host, member.port)}, but node "
                f"{self.identity.name!r} was given {given} for it. A member moves to the address in its "
                "own --seeds once it reaches a quorum, so give every node the same list. It stays "
                "if its --peer-listen is the stored address, or its peer certificate lacks the new host"
            )
        return warnings

    def _unlisted_members(self) -> list[str]:
        listed = {seed.name for seed in self.seeds}
        return [
            f"the member {m.name}={m.host}:{m.port} is not in the --seeds of node "
            f"{self.identity.name!r}; add it there, or run: {raftq_command('cluster remove', m.name)}"
            for m in self._members_to_list(listed)
            if m.name not in listed
        ]

    def link_up(self, node: str) -> None:
        self._send(node, self._report())

    def link_lost(self, node: str) -> None:
        self._reports.pop(node, None)

    def members_changed(self, identity: Identity) -> None:
        """Store the new member list from the metadata group."""
        assert self.identity.state == "active"
        self.store(identity)

    def refused(self, reason: str) -> None:
        """Record why this node, if it is not active yet, cannot reach its cluster."""
        if self.identity.state != "active":
            self._problem = reason

    def _report(self) -> bytes:
        identity = self.identity
        return cbor.encode(
            {
                "do": "state",
                "state": identity.state,
                "cluster": identity.cluster.to_bytes(16, "little"),
                "incarnation": identity.incarnation,
                "members": [[m.name, m.host, m.port] for m in identity.members],
            }
        )

    def message(self, node: str, body: memoryview) -> None:
        """Handle a peer's bootstrap message.

        Raises: ProtocolError, ClusterMismatch.
        """
        fields = cbor.decode(body)
        verb = fields.get("do")
        if verb == "state":
            self._reports[node] = fields
            if fields["state"] == "active":
                self._on_peer_active(fields)
            elif fields["state"] == "empty" and self.identity.state == "active":
                self._adopt(node, NodeIncarnation(fields["incarnation"]))
        elif verb == "adopt":
            self.accept_adoption(fields)
        elif verb == "prepare" and node == self._coordinator:
            self._prepare(fields)
            self._send(node, self._report())
        elif verb == "activate":
            self._on_peer_active(fields)
        self._coordinate()

    def _on_peer_active(self, fields: dict[str, Any]) -> None:
        cluster = int.from_bytes(fields["cluster"], "little")
        if self.identity.state == "prepared" and self.identity.cluster == cluster:
            self._activate()

    def _prepare(self, fields: dict[str, Any]) -> None:
        if self.identity.state == "active":
            return
        members = tuple(
            Member(name, host, port, NodeIncarnation(incarnation))
            for name, host, port, incarnation in fields["members"]
        )
        own = next((m for m in members if m.name == self.identity.name), None)
        if own is None or own.incarnation != self.identity.incarnation:
            return  # Meant for this node's previous data directory.
        self._advance("prepared", int.from_bytes(fields["cluster"], "little"), members)

    def _advance(self, state: Any, cluster: int, members: tuple[Member, ...]) -> None:
        self.store(advanced(self.identity, state=state, cluster=ClusterId(cluster), members=members))

    def store(self, identity: Identity) -> None:
        # Save first: a state that could not be stored must never be reported.
        self._save(identity)
        self.identity = identity

    def _activate(self) -> None:
        # Create group 0's directory first, so that its absence on an active node proves a loss.
        self._activating(self.identity)
        self._advance("active", self.identity.cluster, self.identity.members)
        self._problem = None
        _log.info("cluster active", cluster=f"{self.identity.cluster:032x}")
        self._activated(self.identity)

    def _adopt(self, node: str, incarnation: NodeIncarnation) -> None:
        """Send Adopt to a node with an empty directory, if it is a recorded replacement or new member."""
        member = self.identity.member(node)
        is_member = member is not None and member.incarnation == incarnation
        if member and is_member and (fields := adoption(self.identity, member)):
            _log.info("adopting an empty node", node=node, replica=fields["replica"])
            self._send(node, cbor.encode(fields))

    def accept_adoption(self, fields: dict[str, Any]) -> None:
        """Become an active member of an existing cluster. Raises: OSError, ProtocolError, UnsupportedVersion."""
        identity = self.identity
        if identity.state != "empty" or fields["incarnation"] != identity.incarnation:
            return  # A duplicate, or meant for this node's previous data directory.
        if fields["level"] < LOWEST_LIVE_LEVEL:
            raise too_old_for_rolling(f"the cluster is at level {fields['level']}")
        adopted = replace(
            identity,
            state="active",
            cluster=ClusterId(int.from_bytes(fields["cluster"], "little")),
            members=tuple(
                Member(name, host, port, NodeIncarnation(incarnation))
                for name, host, port, incarnation in fields["members"]
            ),
            founders=tuple((name, incarnation) for name, incarnation in fields["founders"]),
            replicas=tuple((replica, name) for replica, name in fields["replicas"]),
            replica=fields["replica"],
            level=fields["level"],
            roster_version=fields.get("roster_version", 0),
            removed=tuple(fields.get("removed", ())),
            relocation=decode_relocation(fields.get("relocation")),
            former=tuple(ClusterId(int.from_bytes(each, "little")) for each in fields.get("former", ())),
        )
        if (adopted.replica, identity.name) not in adopted.replicas:
            raise ProtocolError("this node was adopted without a replica of group 0")
        # Group 0's directory first, as in `_activate`.
        self._activating(adopted)
        self.store(adopted)
        self._problem = None
        _log.info("adopted by the cluster", cluster=f"{adopted.cluster:032x}", replica=adopted.replica)
        self._activated(adopted)

    def _coordinate(self) -> None:
        """Take the coordinator's next step, if this node coordinates and a step is possible."""
        identity = self.identity
        if identity.state == "active" or (self.is_joining and identity.state == "empty"):
            return
        self._report_mismatch()
        if identity.name != self._coordinator:
            return
        others = [member.name for member in identity.members if member.name != identity.name]
        if any(name not in self._reports for name in others):
            return
        self._problem = self._mismatch(others)
        if self._problem is not None:
            if self._problem != self._list_problem:
                _log.error("cannot bootstrap the cluster", reason=self._problem)
            return
        reports = [self._reports[name] for name in others]
        incarnations = {name: self._reports[name]["incarnation"] for name in others}
        incarnations[identity.name] = identity.incarnation
        listed = {member.name: member.incarnation for member in identity.members}
        if identity.state != "prepared" or listed != incarnations:
            members = tuple(replace(m, incarnation=NodeIncarnation(incarnations[m.name])) for m in identity.members)
            self._advance("prepared", self._new_cluster_id(), members)
        identity = self.identity
        cluster = identity.cluster.to_bytes(16, "little")
        unprepared = [
            name
            for name, report in zip(others, reports, strict=True)
            if report["state"] != "prepared" or report["cluster"] != cluster
        ]
        if not unprepared:
            self._founding()
            for name in others:
                self._send(name, cbor.encode({"do": "activate", "cluster": cluster}))
            self._activate()
            return
        rows = [[m.name, m.host, m.port, m.incarnation] for m in identity.members]
        for name in unprepared:
            self._reports.pop(name)  # Its next report is the response.
            self._send(name, cbor.encode({"do": "prepare", "cluster": cluster, "members": rows}))

    def _report_mismatch(self) -> None:
        """Report a linked initial member whose list differs, without waiting for the other members."""
        inactive = [name for name, report in self._reports.items() if report["state"] != "active"]
        found = self._mismatch(inactive)
        if found != self._list_problem:
            self._problem = self._list_problem = found
            if found is not None:
                _log.error("cannot bootstrap the cluster", reason=found)

    def _mismatch(self, others: list[str]) -> str | None:
        own = [[m.name, m.host, m.port] for m in self.identity.members]
        for name in others:
            report = self._reports[name]
            if report["members"] != own:
                return str(
                    ClusterMismatch(
                        f"node {name!r} was started with another list of members; give every node the same --cluster"
                    )
                )
            if report["state"] == "active":
                return str(
                    ClusterMismatch(
                        f"node {name!r} already belongs to an active cluster; "
                        "this data directory is new and cannot join it as a voter"
                    )
                )
        return None


def _format_members(members: Mapping[str, str]) -> str:
    """Format a member list for comparing: sorted by name, and without the brackets of IPv6 addresses."""
    text = ",".join(f"{name}={address.lower()}" for name, address in sorted(members.items()))
    return text.replace("[", "").replace("]", "")
