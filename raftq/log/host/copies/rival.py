"""Handles a *rival* cluster: one that a wiped member has bootstrapped under its old name and peer address.

At its start, the wiped node cannot know that the real cluster exists. Once a member of that cluster dials
it, it records the fact in the small file `rival`, {cluster, has_queues}, and stops. Its next start moves its
data into a subdirectory, which is a complete data directory, and continues as an empty node that waits to be
replaced. The file stays until then, so that the node does not bootstrap again. Nothing is deleted.
"""

from typing import Final

from raftq.base.env import Disk
from raftq.base.text.commands import raftq_command
from raftq.base.wire import cbor
from raftq.log.host import identity as identities
from raftq.log.host.copies import store
from raftq.log.host.identity import Identity
from raftq.log.host.transport.peers import Handshake
from raftq.log.storage import small_file

PATH: Final = "rival"

_WITH_QUEUES: Final = "rival-"
_WITHOUT_QUEUES: Final = "unused-"
_FILES: Final = ("replicas", "master-keys", "access-control", store.PATH)
"""A cluster's files in a data directory, besides the groups and the identity."""


def is_shown_by(identity: Identity, peer: Handshake) -> bool:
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


def record(disk: Disk, identity: Identity, *, has_queues: bool) -> None:
    """Write the file that marks this directory's cluster as a rival. Raises: OSError."""
    fields = {"cluster": f"{identity.cluster:032x}", "has_queues": has_queues}
    small_file.save(disk, PATH, cbor.encode(fields))


def _directory(cluster: str, *, has_queues: bool) -> str:
    return f"{_WITH_QUEUES if has_queues else _WITHOUT_QUEUES}{cluster[:8]}"


def set_aside(disk: Disk) -> bool:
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


def stop_text(identity: Identity, peer: str, *, has_queues: bool) -> str:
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


def waiting_text(name: str) -> str:
    return f"node {name!r} lost its data and waits; run: {raftq_command('cluster replace', name)}"


def warnings(disk: Disk, name: str) -> list[str]:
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
