"""A partition's state for subscription filters: their matcher, and the names of deleted filtered subscriptions.

A receive normally creates a subscription that is missing. The names keep it from recreating a filtered one
without its filter.

`BatchMatcher` matches the encoded headers of a batch's messages against the filters, for `producing.filtering`.
"""

import sys
from collections.abc import Iterable, Sequence
from functools import cached_property, lru_cache
from typing import Any, Final, NamedTuple

from raftq.base.batch import decode_headers, significant_bits
from raftq.base.filters import Matcher
from raftq.base.filters.near_misses import Headers, NearMissFinder
from raftq.broker.queue.state.subscription import Subscription
from raftq.errors import ProtocolError

_CACHED_RESULTS: Final = 1_024
_CACHED_BYTES: Final = 512
"""Longer headers are cached only within their batch."""
_SMALL_BATCH: Final = 32
"""A batch of more messages starts with an empty cache (rule 2)."""
_LAYOUTS_PER_LENGTH: Final = 4
"""A lookup tries each pattern of significant bits that is cached for its length, so there are at most this many."""
_DECODING_STEPS: Final = 3
"""The cost of decoding one header. Each message costs this once more."""
_BYTES_PER_STEP: Final = 256
"""Looking up this many bytes of headers costs one step."""
_SAMPLES_MAX: Final = 32
"""The most headers that are kept for `take_near_misses`."""
_SAMPLE_BYTES_MAX: Final = 4_096
"""Longer headers are not kept as possible near misses."""

_compile: Final = lru_cache(maxsize=4)(Matcher)
"""The partitions of a queue share one matcher, which can take megabytes."""
_compile_finder: Final = lru_cache(maxsize=4)(NearMissFinder)

MAX_DELETED_NAMES: Final = 256


class BatchMatches(NamedTuple):
    """The result for one batch."""

    masks: list[int]
    """For each message, the subscriptions that want it. Undecodable headers count as none."""
    steps: int
    """The work that it took. A step takes up to a microsecond."""
    error: ProtocolError | None
    """Why some headers could not be decoded."""


class _Cache:
    """Masks by the length of the headers, by which of their bits are significant, and by those bits."""

    __slots__ = ("capacity_left", "layouts")

    def __init__(self) -> None:
        self.layouts: dict[int, dict[int, dict[int, int]]] = {}
        """`layouts[length][significant][encoded & significant]` is a mask."""
        self.capacity_left = _CACHED_RESULTS
        """How many more results may be added."""

    def get(self, encoded: bytes) -> int | None:
        layouts = self.layouts.get(len(encoded))
        if layouts is not None:
            bits = int.from_bytes(encoded)
            for significant, masks in layouts.items():
                mask = masks.get(bits & significant)
                if mask is not None:
                    return mask
        return None

    def put(self, encoded: bytes, significant: int, mask: int) -> None:
        self.capacity_left -= 1
        layouts = self.layouts.setdefault(len(encoded), {})
        if significant in layouts or len(layouts) < _LAYOUTS_PER_LENGTH:
            layouts.setdefault(significant, {})[int.from_bytes(encoded) & significant] = mask


class BatchMatcher:
    r"""The filters of one partition's subscriptions. Bit i of a mask stands for subscription i.

    The result for a message is a mask, whose bit i is set if subscription i wants it.

    Decoding costs far more than matching, and most messages differ only in headers that no filter reads, such as
    an id. So a mask is cached under the *significant bits* of the encoded headers, which leave those values out.
    For example, if the filters read only "kind", the headers {"kind": "a", "id": b"\x07"} give:

        encoded       a2  64 6b 69 6e 64  61 61  62 69 64  41 07
        significant   ff  ff ff ff ff ff  ff ff  ff ff ff  ff 00

    The cache key is `encoded & significant`, with both read as one integer. Headers with any other id of one byte
    have the same key, and get the cached mask without being decoded.

    Rules:
    1. The cache never changes a result. Replicas that restarted at different times would otherwise diverge.
    2. A large batch starts with an empty cache. Otherwise a leader with a warm one could admit a batch that
       stalls its followers.
    """

    def __init__(self, texts: Sequence[str]) -> None:
        self._texts = tuple(texts)
        """Each subscription's filter; empty if it has none."""
        self._cache = _Cache()
        self._sample: dict[bytes, None] = {}
        """Encoded headers that may be near misses. They affect only what the leader logs."""

    @cached_property
    def _matcher(self) -> Matcher:
        """The compiled filters. Compiling waits for the first use, because a restore adds subscriptions one by one."""
        return _compile(self._texts)

    @cached_property
    def _finder(self) -> NearMissFinder:
        return _compile_finder(self._texts)

    def take_near_misses(self) -> dict[str, Headers]:
        """Return the filters that have had a near miss since the last call, each with an example.

        A near miss is a message that a filter rejects only for the type of a header, such as "7" for 7.
        """
        if not self._sample:
            return {}
        sample = list(map(decode_headers, self._sample))
        self._sample = {}
        self._cache = _Cache()  # Cached headers are not decoded, so a repeat would go unseen.
        return {self._texts[position]: headers for headers in sample for position in self._finder.missed(headers)}

    def match_all(self, encoded: Sequence[bytes], most: int = sys.maxsize) -> BatchMatches:
        """Match each message's encoded headers. After more than `most` steps it gives up, without masks."""
        if len(encoded) == 1:
            mask = self._cache.get(encoded[0])
            if mask is not None:
                return BatchMatches([mask], 1, None)
        cache = self._cache_for(encoded)
        matcher = self._matcher
        masks = dict.fromkeys(encoded, 0)  # Equal headers are matched once.
        steps = len(masks) + sum(map(len, masks)) // _BYTES_PER_STEP
        error = None
        for each in masks:
            mask = cache.get(each)
            if mask is None:
                try:
                    headers = decode_headers(each)
                except ProtocolError as refusal:
                    headers = {}
                    error = refusal
                mask, pattern_steps = matcher.match_counting(headers, most - steps)
                decoding_steps = _DECODING_STEPS * (len(headers) + 1)
                steps += pattern_steps + decoding_steps
                if steps > most:
                    return BatchMatches([], steps, error)
                may_sample = len(self._sample) < _SAMPLES_MAX and len(each) <= _SAMPLE_BYTES_MAX
                if may_sample and self._finder.may_miss(headers):
                    self._sample[each] = None
                if headers and cache.capacity_left:
                    cache.put(each, significant_bits(each, matcher.reads), mask)
                    steps += decoding_steps
            masks[each] = mask
        return BatchMatches(list(map(masks.__getitem__, encoded)), steps, error)

    def _cache_for(self, encoded: Sequence[bytes]) -> _Cache:
        if len(encoded) > _SMALL_BATCH or max(map(len, encoded)) > _CACHED_BYTES:
            return _Cache()
        if not self._cache.capacity_left:
            self._cache = _Cache()
        return self._cache


class PartitionFilters:
    """The filter state of one partition. Until its first filter, a partition has `NO_FILTERS`."""

    __slots__ = ("deleted", "matcher", "needs_subscribe", "unmatched", "unmatched_at")

    def __init__(self) -> None:
        self.matcher: BatchMatcher | None = None
        """Matches messages against the subscriptions' filters; None if none has a filter. Not in snapshots."""
        self.unmatched = 0
        """The number of messages that no subscription wanted."""
        self.unmatched_at = 0
        """The log time of the last such message, for statistics alone. A snapshot leaves it out."""
        self.deleted: list[str] = []
        """The names of deleted filtered subscriptions, oldest first."""
        self.needs_subscribe = False
        """Whether `deleted` has overflowed, so that any name may have had a filter."""

    def was_filtered(self, name: str) -> bool:
        """Whether a receive must not create this subscription, because it would lose its filter."""
        return self.needs_subscribe or name in self.deleted

    def note_unmatched(self, messages: int, now: int) -> None:
        self.unmatched += messages
        self.unmatched_at = now

    def note_created(self, name: str) -> None:
        if name in self.deleted:
            self.deleted.remove(name)

    def note_deleted(self, name: str) -> None:
        self.deleted.append(name)
        if len(self.deleted) > MAX_DELETED_NAMES:
            del self.deleted[0]
            self.needs_subscribe = True

    def follow(self, subscriptions: Iterable[Subscription]) -> None:
        """Rebuild the matcher. Call this when a subscription is added or removed, or its filter changes."""
        texts = [each.filter for each in subscriptions]
        self.matcher = BatchMatcher(texts) if any(texts) else None

    def encoded(self) -> list[Any]:
        return [self.unmatched, self.deleted.copy(), self.needs_subscribe]

    def restore(self, values: list[Any]) -> None:
        self.unmatched, deleted, self.needs_subscribe = values
        self.deleted = list(deleted)


NO_FILTERS: Final = PartitionFilters()
"""Shared by all partitions that never had a filter, so call `Partition.own_filters` before a change."""
