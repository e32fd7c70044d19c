"""Goal: the ring of shards is even, and a change moves only the share of the changed shard."""

import random
from collections import Counter

from raftq.base.placement.federation_layout import RING_SIZE, ShardMap, ShardRing

NAMES = [f"customer-{number}" for number in range(4_000)]


def ids(seed, count):
    rng = random.Random(seed)
    return tuple(f"{rng.getrandbits(128):032x}" for _ in range(count))


def test_none_of_four_shards_owns_more_than_035():
    for seed in range(100):
        arcs = ShardRing(ids(seed, 4)).arcs()
        assert sum(arcs.values()) == RING_SIZE
        assert max(arcs.values()) <= 0.35 * RING_SIZE


def test_names_follow_the_arcs():
    ring = ShardRing(ids(0, 4))
    owned = Counter(map(ring.owner, NAMES))
    for shard, arc in ring.arcs().items():
        assert abs(owned[shard] / len(NAMES) - arc / RING_SIZE) < 0.03


def test_names_move_only_between_the_pairs_of_a_handover():
    home, *shards = ids(1, 5)
    three, four = tuple(shards[:3]), tuple(shards)
    for before, after in [(three, four), (four, three), ((home,), four[:1]), (four[:1], ())]:
        changing = ShardMap(home, "raftq://h:1", shards=after, previous=before)
        moves = Counter((changing.previous_owner(name), changing.owner(name)) for name in NAMES)
        assert {pair for pair in moves if pair[0] != pair[1]} == set(changing.handovers())
        assert len(changing.handovers()) == min(len(before), len(changing.holders))


def test_the_hash_is_golden():
    ring = ShardRing(tuple(letter * 32 for letter in "abcd"))
    assert "".join(ring.owner(name)[0] for name in NAMES[:24]) == "cadbbbcacdabcadadacadcaa"
