"""Decides which cluster may continue an archive."""

from msgspec.structs import replace

from raftq.archive.format import Origin
from raftq.errors import InvalidArgument
from raftq.past.cluster import Identity


def new_origin(identity: Identity, now: int) -> Origin:
    first = _text(identity.first_cluster)
    origin = Origin(clusters=(first,), founders=identity.first_members(), created_at=now)
    return _owned_by(origin, identity)


def continued_origin(
    origin: Origin, identity: Identity, destination: str, *, accepts_relocation: bool
) -> Origin:
    """The origin of the records that this cluster adds. Raises: InvalidArgument if it may add none."""
    cluster = _text(identity.cluster)
    refusal = f"{destination} is the log archive of cluster {origin.owner}, not of {cluster}"
    if origin.clusters[0] != _text(identity.first_cluster):
        raise InvalidArgument(f"{refusal}; give each cluster its own DEST")
    if origin.owner not in _ids_since_relocation(identity) and not accepts_relocation:
        raise InvalidArgument(
            f"{refusal}. One is a relocated copy of the other. If this cluster replaces that one "
            "for good, run the command once with --accept-relocation. A drill needs its own DEST"
        )
    return _owned_by(origin, identity)


def _ids_since_relocation(identity: Identity) -> list[str]:
    """A forced recovery ends the cluster that it starts from. After a relocation, that may still run."""
    ids = [*identity.former, identity.cluster]
    if identity.relocation and identity.relocation.cluster in ids:
        ids = ids[ids.index(identity.relocation.cluster) :]
    return [_text(each) for each in ids]


def _owned_by(origin: Origin, identity: Identity) -> Origin:
    owner = _text(identity.cluster)
    known = (*origin.clusters, *map(_text, identity.earlier_clusters), owner)
    return replace(origin, clusters=tuple(dict.fromkeys(known)), owner=owner)


def _text(cluster: int) -> str:
    return f"{cluster:032x}"
