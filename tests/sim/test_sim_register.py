"""What calls for one queue name may have been answered, and what not."""

from itertools import permutations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftq.sim.checks.name_linearizability import NEVER_COMPLETED, Created, Deleted, NameHistory, is_linearizable
from raftq.sim.checks.replicated_log import ViolationError

LOST = NEVER_COMPLETED


@pytest.mark.parametrize(
    "calls",
    [
        [],
        [Created(0, 1, 5), Created(2, 3, 5), Deleted(4, 5), Created(6, 7, 6)],
        # Two at once, in either order.
        [Created(0, 9, 5), Deleted(1, 8), Created(2, 7, 6)],
        [Deleted(0, 9, found=False), Created(1, 8, 5)],
        [Created(0, 1, 5), Deleted(2, 3), Deleted(4, 5)],
        # What was never answered happened, or did not.
        [Created(0, 1, 5), Deleted(2, LOST), Created(3, 4, 6)],
        [Created(0, 1, 5), Deleted(2, LOST), Created(3, 4, 5)],
        [Created(0, LOST, None), Deleted(5, 6)],
        [Created(0, LOST, None), Created(5, 6, 7), Deleted(8, 9), Deleted(10, 11, found=False)],
    ],
)
def test_linearizable_histories_are_accepted(calls):
    assert is_linearizable(calls)


@pytest.mark.parametrize(
    "calls",
    [
        [Created(0, 1, 5), Deleted(2, 3, found=False)],
        [Created(0, 1, 5), Created(2, 3, 6)],
        [Created(0, 1, 5), Deleted(2, 3), Created(4, 5, 5)],
        [Created(0, 1, 5), Deleted(2, 3), Created(4, 5, 6), Deleted(6, 7, found=False)],
        # A lost call cannot have happened before it began.
        [Created(0, 1, 5), Created(2, 3, 6), Deleted(4, LOST)],
        [Created(0, 1, 6), Deleted(2, 3), Created(4, 5, 5)],
    ],
)
def test_non_linearizable_histories_are_rejected(calls):
    assert not is_linearizable(calls)
    names = NameHistory()
    for call in calls:
        names.complete("q", names.invoke("q", call), call)
    with pytest.raises(ViolationError, match="not linearizable"):
        names.check()


def by_trying_all(calls):
    """The definition, word by word."""
    lost = [call for call in calls if call.completed == LOST]
    kept = [call for call in calls if call.completed != LOST]
    for chosen in range(1 << len(lost)):
        some = kept + [call for place, call in enumerate(lost) if chosen >> place & 1]
        for order in permutations(some):
            is_in_time = all(
                order[one].invoked <= order[other].completed
                for one in range(len(order))
                for other in range(one, len(order))
            )
            if is_in_time and can_follow(order):
                return True
    return False


def can_follow(order):
    holds, newest = None, 0
    for call in order:
        if isinstance(call, Deleted):
            if not call.found and holds is not None:
                return False
            holds = None
        elif holds is None or (holds == "any" and call.queue is not None):
            if call.queue is not None and call.queue <= newest:
                return False
            holds, newest = call.queue or "any", call.queue or newest
        elif call.queue not in {None, holds}:
            return False
    return True


intervals = st.tuples(st.integers(0, 8), st.integers(1, 4)).map(lambda two: (two[0], sum(two)))
created = st.builds(lambda interval, queue: Created(*interval, queue), intervals, st.integers(1, 3))
deleted = st.builds(lambda interval, found: Deleted(*interval, found), intervals, st.booleans())
lost = st.builds(
    lambda at, kind: Created(at, LOST, None) if kind else Deleted(at, LOST), st.integers(0, 8), st.booleans()
)


@given(st.lists(st.one_of(created, deleted, lost), max_size=5))
@settings(deadline=None, derandomize=True)
def test_the_linearizability_check_agrees_with_brute_force(calls):
    assert is_linearizable(calls) == by_trying_all(calls)


def test_a_message_of_a_deleted_queue_must_not_come_back():
    names = NameHistory()
    names.sent(b"old", 5)
    names.sent(b"new", 25)
    place = names.invoke("q", Deleted(10, LOST))
    names.received("q", b"old", invoked=30)
    names.complete("q", place, Deleted(10, 20))
    names.received("q", b"old", invoked=15)
    names.received("q", b"new", invoked=30)
    with pytest.raises(ViolationError, match="reappeared"):
        names.received("q", b"old", invoked=30)
