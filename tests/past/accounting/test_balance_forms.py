"""A subscription's balance as JSON, text and HTML."""

from raftq.past.accounting.balance import Balance, text_lines, totals

ORDERS = Balance(7, "default", "orders", stored=1_200, acknowledged=1_190, dead=4, waiting=6)


def test_partitions_add_up_to_their_subscription():
    parts = [
        Balance(7, "billing", stored=5, acknowledged=2, discarded={"filtered": 3}),
        ORDERS,
        Balance(7, "billing", "orders", stored=4, discarded={"filtered": 1, "expired": 2}),
    ]
    billing, default = totals(parts)
    assert default == ORDERS
    assert billing.to_map() == {
        "queue": 7,
        "queue_name": "orders",
        "subscription": "billing",
        "waiting_at_start": 0,
        "stored": 9,
        "acknowledged": 2,
        "dead": 0,
        "discarded": {"expired": 2, "filtered": 4},
        "waiting": 0,
        "unchecked": 0,
        "unexplained": 1,
    }


def test_queues_that_have_had_the_same_name_are_sorted_by_id():
    ordered = [Balance(queue, name, "mail") for queue in (2, 3) for name in ("audit", "default")]
    assert totals(ordered) == totals(reversed(ordered)) == ordered


def test_the_text_has_rare_columns_only_if_a_row_needs_them():
    assert text_lines([ORDERS]) == [
        "queue   subscription  stored  acknowledged  dead  discarded  waiting",
        "orders  default        1,200         1,190     4          0        6",
    ]
    compacted = Balance(9, "default", stored=5, discarded={"expired": 2}, unchecked=3)
    headings, _, row = text_lines([ORDERS, compacted])
    assert headings.endswith("waiting  unchecked  discarded as")
    assert row.split() == ["id", "9", "default", "5", "0", "0", "2", "0", "3", "expired", "2"]
