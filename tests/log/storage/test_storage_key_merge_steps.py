"""A merge of key runs that drops removed rows takes short steps, unless that would leave it behind a writer."""

from raftq.log.storage.kept.kept_format import PlacementKey
from raftq.log.storage.key_index import KeyIndex

ROWS = [b"%016d" % number for number in range(4_000)]


def steps_of(index):
    return index._shortened(iter([ROWS[:2_000], [], ROWS[2_000:]]))


def test_steps_are_short_while_the_index_does_not_grow():
    steps = list(steps_of(KeyIndex(None, PlacementKey(1, 0, 0), ())))
    assert max(map(len, steps)) < 600
    assert [row for step in steps for row in step] == ROWS


def test_steps_are_whole_beside_a_writer():
    index = KeyIndex(None, PlacementKey(1, 0, 0), ())
    steps = []
    for step in steps_of(index):
        steps.append(step)
        index.end += 1
    assert steps[-1] == ROWS[2_000:]
    assert [row for step in steps for row in step] == ROWS
