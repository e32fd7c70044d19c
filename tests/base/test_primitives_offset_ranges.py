"""Single offsets join into the fewest ranges."""

import pytest

from raftq.base.ids import ranges_of_offsets


@pytest.mark.parametrize(
    ("offsets", "ranges"),
    [([], []), ([0], [(0, 1)]), ([1, 3], [(1, 2), (3, 4)]), ([9, 2, 1, 2, 7, 3, 8], [(1, 4), (7, 10)])],
)
def test_offsets_may_repeat_and_have_any_order(offsets, ranges):
    assert ranges_of_offsets(iter(offsets)) == ranges
