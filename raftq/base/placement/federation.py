"""Defines the records of a federation's registry, and maps a message key to a cluster.

A federated queue consists of *parts*: one ordinary queue on each of several clusters. Its `Layout` lists
them. The metadata stores these records, and federated clients route by them.

A part moves to another cluster by an *exact move*, which copies its partitions with their offsets and delivery state.
"""

from collections.abc import Iterable
from typing import Annotated, Final, Literal

from msgspec import UNSET, Meta, Struct, UnsetType
from xxhash import xxh3_64_hexdigest, xxh3_64_intdigest

from raftq.base.reserved_names import LAYOUT_CURSOR_PREFIX, SUBSCRIBED_CURSOR_PREFIX
from raftq.errors import InvalidArgument

MAX_CLUSTERS: Final = 256
MAX_QUEUES: Final = 100_000
NAME_PATTERN: Final = r"^[A-Za-z0-9][A-Za-z0-9._-]{0,62}\Z"
_SLOT_SEED: Final = 1
"""It differs from the partitioner's seed, so each cluster's keys use all its partitions."""


ClusterName = Annotated[str, Meta(pattern=NAME_PATTERN)]
PublicUrl = Annotated[str, Meta(pattern=r"^raftqs?://[A-Za-z0-9_.:,%\[\]-]{1,1024}\Z")]
"""A cluster's URL. The pattern does not allow credentials."""
Preference = Literal["order", "availability"]
Phase = Literal["preparing", "copying", "switching"]


class ClusterRecord(Struct, frozen=True, array_like=True):
    """A member cluster. `id` is pinned when it is added."""

    name: str
    id: str
    url: str
    draining: bool


class Move(Struct, frozen=True, forbid_unknown_fields=True):
    """The move of a part to another cluster. Clients stop receiving when "copying", and sending when
    "switching".

    A move is "preparing" until it is decided; then see `Layout.is_switching_exactly` and `Layout.is_cancelling`.
    Only the stored moves of earlier releases are "copying", or "switching" while their source is still a part.
    """

    source: ClusterName
    target: ClusterName
    phase: Phase


class Layout(Struct, frozen=True, forbid_unknown_fields=True):
    """The clusters that have a part of a federated queue, and how keys map to them."""

    parts: Annotated[dict[ClusterName, int], Meta(max_length=MAX_CLUSTERS)]
    """The queue's id on each cluster. A part without a slot takes no sends: it is closed, or collects dead letters."""
    slots: Annotated[tuple[ClusterName, ...], Meta(min_length=1, max_length=MAX_CLUSTERS)]
    """Keys hash to slots. A move reassigns slots and never changes their number."""
    prefer: Preference = "order"
    move: Move | None = None
    expires: bool | UnsetType = UNSET
    """True if its one part has `expires_after`, so that the record ends with that part."""

    def __post_init__(self) -> None:
        if not self.parts.keys() >= set(self.slots):
            raise ValueError("a slot names a cluster without a part")

    @property
    def involved(self) -> list[str]:
        """The clusters with a part, and the target of a move."""
        return sorted({*self.parts, *([self.move.target] if self.move else [])})

    @property
    def is_switching_exactly(self) -> bool:
        """Whether an exact move is decided, so that its source has no part any more."""
        return self.move is not None and self.move.source not in self.parts

    @property
    def is_cancelling(self) -> bool:
        """Whether an exact move is cancelled, while its source may still be fenced."""
        return self.move is not None and self.move.source == self.move.target

    def replacing(self, old: str, new: str, queue: int) -> "Layout":
        """Return the layout with the part `queue` on cluster `new` in place of that on `old`, and no move."""
        parts = {name: part for name, part in self.parts.items() if name != old} | {new: queue}
        return Layout(
            parts, tuple(new if name == old else name for name in self.slots), self.prefer, expires=self.expires
        )

    @property
    def writable(self) -> list[str]:
        paused = self.move.source if self.move and self.move.phase == "switching" else None
        return [name for name in dict.fromkeys(self.slots) if name != paused]

    @property
    def readable(self) -> list[str]:
        paused = self.move.source if self.move and self.move.phase != "preparing" else None
        return [name for name in sorted(self.parts) if name != paused]

    def is_in_slot(self, slot: int, key: bytes) -> bool:
        """Whether a key or dedup id selects this slot."""
        return xxh3_64_intdigest(key, _SLOT_SEED) % len(self.slots) == slot

    def cluster_for(self, key: bytes, available: list[str]) -> str | None:
        """The cluster that takes a message with this key now; None if it has to wait."""
        rest, slot = divmod(xxh3_64_intdigest(key, _SLOT_SEED), len(self.slots))
        if self.slots[slot] in available:
            return self.slots[slot]
        if self.prefer == "availability" and available:
            return available[rest % len(available)]
        return None


class Destination(Struct, frozen=True):
    """Where a queue goes when it leaves a cluster."""

    cluster: ClusterName
    cluster_id: Annotated[str, Meta(pattern=r"^[0-9a-f]{32}\Z")]
    url: PublicUrl
    queue: Annotated[int, Meta(ge=0, lt=1 << 32)] = 0
    """Its id there; 0 if an earlier release has published its messages again."""
    revision: Annotated[int, Meta(ge=0, le=1 << 62)] = 0
    """Identifies an exact move: the revision of the layout that it began with."""

    def __str__(self) -> str:
        return f"cluster {self.cluster!r} at {self.url:.400}"


class QueueRecord(Struct, frozen=True, array_like=True):
    """A federated queue. `revision` rises with each change and is never reused."""

    name: str
    revision: int
    layout: Layout


def note_seal(home: str, cluster: ClusterRecord, part: int) -> str:
    """Return the hash that ends a marker cursor's name, so that the marker is valid for one part only.

    A marker cursor has no reader; its name stores a fact. `home` is the id of the federation's home cluster.
    """
    return xxh3_64_hexdigest(f"{home}/{cluster.id}/{part}".encode())


def note_cursors(home: str, cluster: ClusterRecord, layout: Layout) -> list[str]:
    """Return the names of the marker cursors that record the slots of the part on this cluster."""
    own = [str(at) for at, owner in enumerate(layout.slots) if owner == cluster.name]
    seal = note_seal(home, cluster, layout.parts[cluster.name])
    rest = f"{len(layout.slots)}-{layout.prefer}-{seal}"
    return [f"{LAYOUT_CURSOR_PREFIX}{at}-of-{rest}" for at in own or ["none"]]


def subscription_note_prefix(subscription: str) -> str:
    """Return the prefix of the marker cursors that record that every part has this subscription."""
    return f"{SUBSCRIBED_CURSOR_PREFIX}{xxh3_64_hexdigest(subscription.encode())}-"


def unknown_cluster(name: object, known: Iterable[str]) -> InvalidArgument:
    return InvalidArgument(
        f"unknown cluster {name!r:.100} (registered: {', '.join(sorted(known)) or 'none':.300}); "
        "add it with `raftq federation add NAME CLUSTER_URL`"
    )
