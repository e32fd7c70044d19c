"""Placement in a federation: which cluster gets a message, and which one stores a queue's record.

A federated queue consists of *parts*: one ordinary queue on each of several clusters. Its `Layout` lists them.
A part moves to another cluster by an *exact move*, which copies its partitions with their offsets and delivery state.

The federation's *registry* has a record for each such queue. The metadata stores these records, and federated clients
route by them. The registry starts in one member, the home cluster, and can be spread over several: its shards, or
`holders`. A consistent-hash ring then maps a queue's name to its shard.

Each shard has `POINTS` points on a ring of size 2**64, and a name belongs to the first one at or after
its own. Adding or removing a shard moves only the names that it gains or loses.

    a shard's points:  xxh3_64(its cluster id in hex || u32 number, seed 2), number from 0
    a name's point:    xxh3_64(the name in UTF-8, seed 2)

Integers are little-endian, and equal points are ordered by id.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import Annotated, Final, Literal

from msgspec import UNSET, Meta, Struct, UnsetType
from xxhash import xxh3_64_hexdigest, xxh3_64_intdigest

from raftq.base.reserved_names import LAYOUT_CURSOR_PREFIX, SUBSCRIBED_CURSOR_PREFIX
from raftq.base.text.shell_commands import raftq_command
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

POINTS: Final = 256
"""Shares differ by about a sixteenth: one over the square root."""
MAX_SHARDS: Final = 32
RING_SIZE: Final = 1 << 64
_REVISIONS_PER_RING: Final = 1 << 40
REBUILT_MAX: Final = 1 << 32
"""A rebuild numbers its records. The members may hold more queues than a shard's limit."""
PAGE_PARTS: Final = 500
"""The `Layout.parts` and `Layout.slots` in one page of records, which stays far below a command's largest size."""
_SEED: Final = 2

ClusterHex = Annotated[str, Meta(pattern=r"^[0-9a-f]{32}\Z")]
Holders = Annotated[tuple[ClusterHex, ...], Meta(max_length=MAX_CLUSTERS)]
Epoch = Annotated[int, Meta(ge=0, le=1 << 62)]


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


class ShardRing:
    """An immutable ring of cluster ids."""

    def __init__(self, holders: tuple[str, ...]) -> None:
        assert holders, "a ring needs a cluster"
        placed = sorted(
            (xxh3_64_intdigest(holder.encode() + number.to_bytes(4, "little"), _SEED), holder)
            for holder in holders
            for number in range(POINTS)
        )
        self._points = [point for point, _ in placed]
        self._owners = [holder for _, holder in placed]

    def owner(self, name: str) -> str:
        at = bisect_left(self._points, xxh3_64_intdigest(name.encode(), _SEED))
        return self._owners[at % len(self._owners)]

    def arcs(self) -> dict[str, int]:
        """How much of `RING_SIZE` each cluster owns."""
        owned, previous = dict.fromkeys(self._owners, 0), self._points[-1] - RING_SIZE
        for point, owner in zip(self._points, self._owners, strict=True):
            owned[owner] += point - previous
            previous = point
        return owned


@lru_cache(maxsize=16)
def ring_of(holders: tuple[str, ...]) -> ShardRing:
    return ShardRing(holders)


class ShardMap(Struct, frozen=True, forbid_unknown_fields=True):
    """Lists the clusters that store the registry, by id. Only the home cluster changes it."""

    home: ClusterHex
    home_url: PublicUrl
    epoch: Epoch = 0
    """Rises with each change of this map or of the list of clusters."""
    shards: Holders = ()
    ring_epoch: Epoch = 0
    """Counts the changes of `shards`."""
    previous: Holders = ()
    """While the ring changes, the holders before that."""
    leaving: Annotated[str, Meta(max_length=63)] = ""
    """The name of a cluster that is being removed, and that no new layout may involve."""
    lost: Holders = ()
    """Members that are gone for good. They confirm nothing, and their records are rebuilt."""
    token: Annotated[str, Meta(max_length=64)] = ""
    """The id of the token with which the clusters log in to each other."""
    verifier: Annotated[str, Meta(max_length=256)] = ""

    @property
    def holders(self) -> tuple[str, ...]:
        return self.shards or (self.home,)

    @property
    def participants(self) -> tuple[str, ...]:
        """The clusters that must confirm this map."""
        return tuple(sorted({*self.holders, *self.previous}.difference(self.lost)))

    @property
    def unrebuilt(self) -> list[str]:
        """The lost clusters whose records have yet to be rebuilt elsewhere."""
        return [each for each in self.lost if each in self.holders or each in self.previous]

    @property
    def rebuilt_revision(self) -> int:
        """The revision for rebuilt records. It is above all earlier ones, since no ring lasts 2**40 changes."""
        return self.ring_epoch * _REVISIONS_PER_RING

    def owner(self, name: str) -> str:
        """Return the id of the cluster that stores this name's record once any change of the ring has ended."""
        return ring_of(self.holders).owner(name)

    def previous_owner(self, name: str) -> str:
        return ring_of(self.previous or self.holders).owner(name)

    def check_no_shard(self, cluster: ClusterRecord) -> None:
        """Raise InvalidArgument if the cluster is a shard, and so cannot leave the federation yet."""
        if cluster.id in self.shards:
            raise InvalidArgument(
                f"cluster {cluster.name!r} is a shard of the registry; run "
                f"`{raftq_command('federation shard remove', cluster.name)}` first"
            )

    def candidates(self, name: str) -> list[str]:
        """Return the clusters to try for a name: first its old owner, which serves it until the new one does."""
        return list(dict.fromkeys([self.previous_owner(name), self.owner(name)]))

    def handovers(self) -> list[tuple[str, str]]:
        """Return the pairs of sending and receiving cluster between which records may move."""
        before, after = self.previous, self.holders
        pairs = ((sender, receiver) for sender in before for receiver in after)
        return [pair for pair in pairs if pair[0] not in after or pair[1] not in before]


def pages(records: Iterable[QueueRecord]) -> Iterator[tuple[QueueRecord, ...]]:
    """Split records into pages for a transfer between shards. The last page is always yielded, even if empty."""
    page: list[QueueRecord] = []
    parts = 0
    for record in records:
        page.append(record)
        parts += len(record.layout.parts) + len(record.layout.slots)
        if parts >= PAGE_PARTS:
            yield tuple(page)
            page, parts = [], 0
    yield tuple(page)


def is_rebuilt(queue: QueueRecord) -> bool:
    """Whether a rebuild has written this record, and nothing has changed it since."""
    ring, number = divmod(queue.revision, _REVISIONS_PER_RING)
    return ring > 0 and number < REBUILT_MAX
