"""Keeps copied data directories, rolled-back disks and wiped nodes from acting as members.

A copied directory has forgotten later votes and writes, which would break Raft's guarantees.
`docs/decisions/0014-copies-of-a-member.md` gives the reasons and the limits.

`Host` consults the guard before it opens its logs, and for every new link. A handshake carries the node's
*lineage*: its process's random id, the history of its directory's generation (`generations.py`), and the last
generation that it has seen of the other node. That exposes a copy: a peer knows a generation that the copy's history
lacks, or is still linked to the original's process.

Both ends of a handshake hold the same facts and reach the same verdict. A node believes a verdict
against itself only from a peer that is not a copy as far as it knows, so that a set of copies
cannot stop the original.

The verdict is stored in the small file `refused`, {cluster, reason, node, incarnation}. Without it
a restart could succeed while the only peer that has the evidence is down.

A *rival* cluster is one that a wiped member has bootstrapped under its old name and peer address.
At its start, the wiped node cannot know that the real cluster exists. Once a member of that cluster dials
it, it records the fact in the small file `rival`, {cluster, has_queues}, and stops. Its next start moves its
data into a subdirectory, which is a complete data directory, and continues as an empty node that waits to be
replaced. The file stays until then, so that the node does not bootstrap again. Nothing is deleted.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from raftq.base.env import Disk, Environment
from raftq.base.limits import SECOND
from raftq.base.text.shell_commands import raftq_command
from raftq.base.wire import cbor
from raftq.base.wire.handshake import DirectoryGeneration, DirectoryLineage, ExpectedMember
from raftq.errors import ClusterMismatch
from raftq.log.host import generations
from raftq.log.host import identity as identities
from raftq.log.host.generations import GenerationStore
from raftq.log.host.identity import Identity, Member
from raftq.log.host.transport.links import Links
from raftq.log.host.transport.peers import Handshake
from raftq.log.storage import small_file

PATH: Final = "rival"

_WITH_QUEUES: Final = "rival-"
_WITHOUT_QUEUES: Final = "unused-"
_FILES: Final = ("replicas", "master-keys", "access-control", generations.PATH)
"""A cluster's files in a data directory, besides the groups and the identity."""

REFUSED: Final = "refused"

ORIGINAL_SECONDS: Final = 4.0
"""If a peer's link to another process of this node lasts this long, that process is alive. A link to
a dead one closes within 0.6 s.
"""

CONFIRM_SECONDS: Final = 10.0
"""How long a directory that was refused waits for the peer that refused it."""

STRAGGLER_SECONDS: Final = 3.0
"""How long a starting node with responses from too few members waits for the others."""

RETRY_SECONDS: Final = 0.1

ESTABLISHED_US: Final = 10 * SECOND
"""A node that has run this long and is linked to a majority is not stopped by one peer."""


def is_rival_shown_by(identity: Identity, peer: Handshake) -> bool:
    """Whether another cluster has a member with this node's name and address but other data.

    A peer that this cluster lists, or once did, is no proof: its own data may be the obsolete one.
    """
    expects, own = peer.lineage and peer.lineage.expects, identity.member(identity.name)
    if identity.state != "active" or not expects or own is None:
        return False
    return (
        peer.cluster not in (0, identity.cluster, *identity.earlier_clusters)
        and identity.member(peer.node) is None
        and peer.incarnation not in identity.removed
        and (expects.node, expects.port) == (own.name, own.port)
        and expects.host.lower() == own.host.lower()
        and expects.incarnation != identity.incarnation
    )


def record_rival(disk: Disk, identity: Identity, *, has_queues: bool) -> None:
    """Write the file that marks this directory's cluster as a rival. Raises: OSError."""
    fields = {"cluster": f"{identity.cluster:032x}", "has_queues": has_queues}
    small_file.save(disk, PATH, cbor.encode(fields))


def _directory(cluster: str, *, has_queues: bool) -> str:
    return f"{_WITH_QUEUES if has_queues else _WITHOUT_QUEUES}{cluster[:8]}"


def set_rival_aside(disk: Disk) -> bool:
    """Move a recorded rival's data away; resumable. Returns whether the node must wait to be replaced.

    Raises: Corrupted, OSError.
    """
    stored = small_file.load(disk, PATH)
    if stored is None:
        return False
    fields, identity = cbor.decode(memoryview(stored)), identities.stored(disk, boot=0)
    if identity is None or identity.state != "active":
        return True
    if f"{identity.cluster:032x}" != fields["cluster"]:
        disk.remove(PATH)
        return False
    target = _directory(fields["cluster"], has_queues=fields["has_queues"])
    disk.make_directory(target)
    data = [name for name in disk.names("") if name.startswith("group-") or name in _FILES]
    for names in (data, [identities.PATH]):  # The identity last: it shows that work remains.
        for name in names:
            if name.startswith("group-"):
                disk.sync_directory(name)
            disk.rename(name, f"{target}/{name}")
        disk.sync_directory(target)
        disk.sync_directory("")
    return True


def rival_stop_text(identity: Identity, peer: str, *, has_queues: bool) -> str:
    name = identity.name
    found = (
        f"node {name!r} started with an empty data directory and founded a cluster, but node "
        f"{peer!r} shows that this name and peer address belong to a member of an existing one. "
    )
    if not has_queues:
        return found + f"It now waits for: {raftq_command('cluster replace', name)}"
    directory = _directory(f"{identity.cluster:032x}", has_queues=True)
    return found + (
        "Messages that it acknowledged are only in this data directory. Start the node again: it "
        f"moves them to the subdirectory {directory}, and waits for `{raftq_command('cluster replace', name)}`. "
        "Then copy them to the cluster with `raftq replay`"
    )


def rival_waiting_text(name: str) -> str:
    return f"node {name!r} lost its data and waits; run: {raftq_command('cluster replace', name)}"


def rival_warnings(disk: Disk, name: str) -> list[str]:
    """Return a warning for each subdirectory that may hold the only copy of acknowledged messages."""
    try:
        names = disk.names("")
    except OSError as error:  # A node whose status fails is taken for down.
        return [f"the data directory of node {name!r} cannot be listed: {error}"]
    return [
        f"the subdirectory {each} of node {name!r} holds messages that it acknowledged as a cluster "
        "of its own; copy them to this cluster with `raftq replay`, then move it out of --data"
        for each in names
        if each.startswith(_WITH_QUEUES)
    ]


class CopyGuard:
    """Refuses peers that are copies, and stops this node if it is one.

    `run` is this process's random id. `on_refused` must stop the node.
    """

    def __init__(
        self,
        store: GenerationStore,
        links: Links,
        environment: Environment,
        *,
        run: int,
        on_refused: Callable[[ClusterMismatch], None],
        has_queues: Callable[[], bool],
    ) -> None:
        self._store = store
        self._links = links
        self._disk = environment.disk
        self._clock = environment.clock
        self.run = run
        self._on_refused = on_refused
        self._has_queues = has_queues
        self._started_at = environment.clock.monotonic()
        self._verdict: ClusterMismatch | None = None
        self.responded: dict[str, Handshake] = {}
        """The handshakes of the members that had no objection."""
        self._copies: dict[str, str] = {}
        self.is_unused_rival = False
        """The node stopped as an empty cluster founded by mistake; it may restart at once."""

    def lineage(self, node: str, *, is_probe: bool = False) -> DirectoryLineage | None:
        """What this node adds to its handshake with `node`."""
        identity = self._links.identity
        if identity.state != "active":
            return None
        member = identity.member(node)
        # An incarnation is the random id that a data directory gets when it is created.
        expects = ExpectedMember(node, member.host, member.port, member.incarnation) if member else None
        seen = self._seen(member.incarnation) if member else None
        linked = self._links.link(node).run if member else 0
        return DirectoryLineage(self.run, self._store.history, expects, seen, linked, is_probe)

    def _seen(self, incarnation: int) -> DirectoryGeneration | None:
        # `former` has the cluster's ids before each recovery from quorum loss.
        return self._store.seen(incarnation, len(self._links.identity.former))

    @property
    def own_history(self) -> generations.History:
        return self._store.history

    def running_generations(self) -> list[DirectoryGeneration]:
        """The latest generations of this process and of those that are linked to it."""
        found = [each for each in self._store.history if each.run == self.run]
        for member in self._links.identity.members:
            seen = self._seen(member.incarnation)
            if seen is not None and seen.run == self._links.link(member.name).run:
                found.append(seen)
        return found

    def warnings(self) -> list[str]:
        """Return a warning for each unlinked member whose copy has tried to connect."""
        up = self._links.up()
        self._copies = {node: text for node, text in self._copies.items() if node not in up}
        return [text for node, text in self._copies.items() if self._links.identity.member(node)]

    # --- The other node ------------------------------------------------------------------------

    def admit(self, peer: Handshake) -> None:
        """Raise ClusterMismatch if a peer of this cluster is a copy, or is linked to a copy of this node."""
        if reason := self._why_copy(peer):
            self._copies[peer.node] = reason
            raise ClusterMismatch(reason)
        if self._is_linked_elsewhere(peer):
            raise ClusterMismatch(f"node {peer.node!r} is linked to another process of this node")

    def check_history(self, node: str, incarnation: int, runs: generations.History) -> None:
        """Raise ClusterMismatch if a node that requests to rejoin is an outdated copy."""
        if not generations.history_includes(runs, self._seen(incarnation)):
            raise ClusterMismatch(_outdated_text(node, self._links.identity.name))

    def _why_copy(self, peer: Handshake) -> str | None:
        theirs, seen = peer.lineage, self._seen(peer.incarnation)
        run, runs = (theirs.run, theirs.history) if theirs else (0, generations.EMPTY)
        # The same process may have announced a generation since it sent this handshake.
        if seen is not None and seen.run != run and not generations.history_includes(runs, seen):
            return f"an outdated copy of the data directory of node {peer.node!r} was refused"
        if self._links.link(peer.node).run not in (0, run):
            return f"node {peer.node!r} is already linked from another process"
        return None

    # --- This node -----------------------------------------------------------------------------

    def _about_this(self, peer: Handshake) -> DirectoryLineage | None:
        """The peer's lineage, if it refers to this data directory."""
        theirs, identity = peer.lineage, self._links.identity
        if theirs is None or theirs.expects is None or peer.cluster != identity.cluster:
            return None
        return theirs if theirs.expects.incarnation == identity.incarnation else None

    def _is_linked_elsewhere(self, peer: Handshake) -> bool:
        theirs = self._about_this(peer)
        return theirs is not None and theirs.linked not in (0, self.run)

    def _is_credible(self, peer: Handshake) -> bool:
        return peer.incarnation not in self._links.identity.removed and not self._why_copy(peer)

    def _is_established(self) -> bool:
        linked, members = len(self._links.up()), len(self._links.identity.members)
        is_old = self._clock.monotonic() - self._started_at > ESTABLISHED_US
        return is_old and linked > 0 and 2 * (linked + 1) > members

    def check_self(self, peer: Handshake) -> None:
        """Stop the node if the handshake shows that it is an outdated copy, or founded a second cluster.

        Raises: ClusterMismatch.
        """
        identity, theirs = self._links.identity, self._about_this(peer)
        if self._verdict is None and is_rival_shown_by(identity, peer):
            has_queues = self._has_queues()
            with suppress(OSError):  # The members provide the evidence again at the next start.
                record_rival(self._disk, identity, has_queues=has_queues)
                self.is_unused_rival = not has_queues
            self._stop(rival_stop_text(identity, peer.node, has_queues=has_queues))
        if theirs is not None and not generations.history_includes(self._store.history, theirs.seen):
            reason = _outdated_text(identity.name, peer.node)
            if self._verdict is None and self._is_credible(peer) and not self._is_established():
                self._refuse(reason, peer)
            raise ClusterMismatch(f"node {peer.node!r} knows a later state of {identity.name!r}")

    def _refuse(self, reason: str, peer: Handshake | None) -> None:
        """Store the verdict that this node is a copy, and stop the node.

        `peer` can lift the verdict later: it does once it is restored from the same backup.
        """
        fields = {
            "cluster": f"{self._links.identity.cluster:032x}",
            "reason": reason,
            "node": peer.node if peer else "",
            "incarnation": peer.incarnation if peer else 0,
        }
        with suppress(OSError):
            small_file.save(self._disk, REFUSED, cbor.encode(fields))
        self._stop(reason)

    def _stop(self, reason: str) -> None:
        self._verdict = ClusterMismatch(reason)
        self._on_refused(self._verdict)
        raise ClusterMismatch(f"node {self._links.identity.name!r} stops: it is not the original")

    # --- Before the logs are opened ------------------------------------------------------------

    def _earlier_verdict(self) -> dict[str, Any] | None:
        stored = small_file.load(self._disk, REFUSED)
        fields = cbor.decode(memoryview(stored)) if stored is not None else None
        # `cluster relocate` and `cluster recover --all` change the id, and so lift it.
        is_valid = fields and fields["cluster"] == f"{self._links.identity.cluster:032x}"
        return fields if is_valid else None

    async def verify(self) -> None:
        """Ask all members at once whether this directory is the one that they know.

        A member that cannot be reached has no objection, unless it refused the directory before.

        Raises: ClusterMismatch, Corrupted, OSError.
        """
        identity, earlier = self._links.identity, self._earlier_verdict()
        others = [member for member in identity.members if member.name != identity.name]
        if earlier is not None and not any(_issued(earlier, member) for member in others):
            raise ClusterMismatch(earlier["reason"])
        if identity.state != "active":
            others = [member for member in others if _issued(earlier, member)]
        probes = [self._probe(member, is_needed=_issued(earlier, member)) for member in others]
        responses = await asyncio.gather(*probes)
        if self._verdict is not None:
            raise self._verdict
        if earlier is not None:
            if not all(responses):
                raise ClusterMismatch(
                    f"{earlier['reason']}. If all nodes were restored from one backup, start {earlier['node']!r} first"
                )
            self._disk.remove(REFUSED)

    def has_enough_responses(self) -> bool:
        """Whether all other members, or a majority without this node, had no objection."""
        identity = self._links.identity
        if identity.state != "active":
            return True
        members = len(identity.members)
        return len(self.responded) >= min(members - 1, members // 2 + 1)

    async def await_stragglers(self) -> None:
        """Keep probing for a while: the peer that has the evidence may be the last to start."""

        async def keep_probing(member: Member) -> None:
            while member.name not in self.responded and self._clock.monotonic() < deadline:
                await asyncio.sleep(RETRY_SECONDS)
                await self._probe(member, is_needed=False)

        identity, deadline = self._links.identity, self._started_at + STRAGGLER_SECONDS * SECOND
        others = [member for member in identity.members if member.name != identity.name]
        probes = [self._links.loop.create_task(keep_probing(member)) for member in others]
        finished = asyncio.Event()
        for each in probes:
            each.add_done_callback(lambda _: finished.set())
        try:
            while not self.has_enough_responses() and not all(each.done() for each in probes):
                await finished.wait()
                finished.clear()
        finally:
            for each in probes:
                each.cancel()

    async def _probe(self, member: Member, *, is_needed: bool) -> bool:
        """Handshake with one member. Return False if its response is needed and did not come."""
        # `slowdown` scales the timeouts of a node that is tuned for slow links.
        began, slowdown = self._clock.monotonic(), self._links.delays.slowdown
        linked_since: int | None = None
        while self._verdict is None and not self._links.is_closed:
            peer = await self._links.probe(member)
            now = self._clock.monotonic()
            if peer is not None and self._is_linked_elsewhere(peer) and self._is_credible(peer):
                linked_since = now if linked_since is None else linked_since
                if now - linked_since > ORIGINAL_SECONDS * slowdown * SECOND:
                    with suppress(ClusterMismatch):
                        self._refuse(_running_text(self._links.identity.name, member.name), None)
            elif not is_needed or (peer is not None and peer.incarnation == member.incarnation):
                if peer is not None:
                    self.responded[member.name] = peer
                return True
            elif now - began > CONFIRM_SECONDS * SECOND:
                break
            await asyncio.sleep(RETRY_SECONDS)
        return False


def _issued(verdict: dict[str, Any] | None, member: Member) -> bool:
    """Return whether the stored verdict came from this member."""
    return verdict is not None and verdict["incarnation"] == member.incarnation


def _outdated_text(name: str, peer: str) -> str:
    return (
        f"this data directory is an outdated copy of node {name!r}: node {peer!r} has seen a later "
        "start or write of that node. Start the node on its newest directory. If that is lost, move "
        f"this one aside, start with an empty --data and run `{raftq_command('cluster replace', name)}`. To "
        "restore a backup of all nodes, first stop every node that is not from that backup. To run "
        "one beside the original, use `raftq cluster relocate`"
    )


def _running_text(name: str, peer: str) -> str:
    return (
        f"this data directory is a copy of node {name!r}, whose original was running and linked to "
        f"node {peer!r}. To move a node, stop it before you copy its directory. To run a backup of "
        "all nodes beside the original, use `raftq cluster relocate`"
    )
