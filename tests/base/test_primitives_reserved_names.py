"""Goal: the declarations give the answers that released nodes and clients give."""

import pytest

from raftq.base import reserved_names
from raftq.base.reserved_names import is_compared, is_copied, is_internal_cursor, node_only_prefix


@pytest.mark.parametrize(
    ("cursor", "hidden_by"),
    [
        ("raftq-cancels-ready", "raftq-cancels-ready"),
        ("raftq-pending-0a", "raftq-pending-"),
        ("raftq-pending-all-0a", "raftq-pending-"),
        ("raftq-skipped-3-9", "raftq-skipped-"),
        ("raftq-skipped-settled", "raftq-skipped-"),
        ("raftq-origin-0a-7", None),
        ("raftq-first-pass", None),
        ("raftq-mirrored-from", None),
        ("raftq-mirror-0a-0b", None),
        ("raftq-slot-0-of-2", None),
        ("raftq-slot-subscribed-0a-", None),
        ("raftq-unfolded-until", None),
    ],
)
def test_internal_cursors(cursor, hidden_by):
    assert is_internal_cursor(queue="q", cursor=cursor)
    assert node_only_prefix(cursor) == hidden_by


@pytest.mark.parametrize("name", ["billing", "raftq-billing", "raftq", "checkpoint", "my-raftq-dead-"])
def test_a_users_name_is_shown_compared_and_copied(name):
    assert not is_internal_cursor(queue="q", cursor=name)
    assert node_only_prefix(name) is None
    assert is_compared(name)
    assert all(is_copied(kind, name) for kind in reserved_names.COPIES)


def test_a_name_is_reserved_only_in_its_own_kind():
    assert is_internal_cursor(queue="app.kombu.topology", cursor="checkpoint")
    assert not is_copied("subscription", "raftq-mirror-0a-0")
    assert not is_copied("header", "raftq-dead-reason")
    assert is_copied("label", "raftq-dead-reason")


def test_only_the_records_of_move_tasks_are_left_out_of_comparisons():
    labels = ["aws:Move:0", "aws:Redriven:billing", "aws:CreatedTimestamp", "raftq-jobs"]
    assert list(map(is_compared, labels)) == [False, False, True, True]


def test_a_longer_name_agrees_with_the_prefix_that_covers_it():
    """Released code knows only the prefix, and the functions could not make an exception either."""
    for name in reserved_names.DECLARED:
        assert is_copied(name.kind, name.text) is name.is_copied, name.text
        if name.kind == "cursor":
            assert bool(node_only_prefix(name.text)) is name.is_node_only, name.text


def test_every_label_is_copied():
    """`exported_options` keeps all labels. It must call `is_copied` before one is declared otherwise."""
    assert all(name.is_copied for name in reserved_names.DECLARED if name.kind == "label")
