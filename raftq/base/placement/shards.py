"""Maps a federated queue's name to the cluster that stores its registry record, by a consistent-hash ring.

A federation's registry lists the queues that span its member clusters. It starts in one member, the home
cluster, and can be spread over several: its shards, or `holders`.

Each shard has `POINTS` points on a ring of size 2**64, and a name belongs to the first one at or after
its own. Adding or removing a shard moves only the names that it gains or loses.

    a shard's points:  xxh3_64(its cluster id in hex || u32 number, seed 2), number from 0
    a name's point:    xxh3_64(the name in UTF-8, seed 2)

Integers are little-endian, and equal points are ordered by id.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import Annotated, Final

from msgspec import Meta, Struct
from xxhash import xxh3_64_intdigest

from raftq.base.placement.federation import MAX_CLUSTERS, ClusterRecord, PublicUrl, QueueRecord
from raftq.base.text.commands import raftq_command
from raftq.errors import InvalidArgument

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
