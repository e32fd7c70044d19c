"""Every proposal is answered exactly once, with what is true."""

import pytest
from proposals_world import NOW, add, apply, fail, proposed, take

from raftq.base.limits import HOLD_BYTES, HOLD_US, IN_LOG_BYTES_MAX, MAX_COMMANDS, TARGET_ENTRY_BYTES
from raftq.errors import InvalidArgument, Timeout
from raftq.log.host.proposals.acks import SYNCED, TAKEN, LogPosition
from raftq.log.host.proposals.pending import Proposal, Redirect
from raftq.log.raft.entry import Command


def test_admitted_commands_are_stamped_and_answered_in_order(proposals, answers):
    add(proposals, answers, b"a", b"b", body=b"body")
    assert proposals.pending_bytes == 10
    batch = take(proposals, 7)
    assert [(c.header, c.body) for c in batch] == [(b"a stamped", b"body"), (b"b stamped", b"body")]
    assert proposals.pending_bytes == 0
    assert answers == {}
    proposed(proposals, 7)
    place = apply(proposals, 7, 3, ["one", "two"])
    assert answers == {b"a": ("one", place), b"b": ("two", place)}
    fail(proposals)
    apply(proposals, 7, 3, ["one", "two"])


def test_no_entry_is_made_while_too_much_is_not_applied_yet(proposals, answers):
    """Goal: slow followers cannot make a leader hold ever more of what is not committed."""
    add(proposals, answers, b"a", body=bytes(IN_LOG_BYTES_MAX + 1))
    take(proposals, 7)
    proposed(proposals, 7)
    add(proposals, answers, b"b")
    assert not proposals.is_due(now=NOW, unsynced_bytes=0, applied=6)
    apply(proposals, 7, 3, ["one"])
    assert proposals.is_due(now=NOW, unsynced_bytes=0, applied=7)


def test_a_refused_proposal_is_answered_at_once_and_enters_no_entry(proposals, answers):
    add(proposals, answers, b"refuse", b"a")
    batch = take(proposals, 7)
    assert [command.header for command in batch] == [b"a stamped"]
    refusal, place = answers[b"refuse"]
    assert isinstance(refusal, InvalidArgument)
    assert place is None


def test_a_duplicate_of_an_applied_proposal_is_answered_at_once(proposals, answers):
    add(proposals, answers, b"twin 5")
    batch = take(proposals, 7, applied=6)
    assert batch == []
    assert answers[b"twin 5"] == ("original 5", LogPosition(5, 1, bytes(16), 0))


def test_a_duplicate_of_what_is_in_flight_waits_for_the_original(proposals, answers):
    add(proposals, answers, b"a", b"twin 7")
    take(proposals, 7, applied=6)
    proposed(proposals, 7)
    assert answers == {}
    place = apply(proposals, 7, 3, ["one"])
    assert answers == {b"a": ("one", place), b"twin 7": ("original 7", place)}


def test_a_duplicate_fails_with_its_original(proposals, answers):
    add(proposals, answers, b"a", b"twin 7")
    take(proposals, 7, applied=6)
    proposed(proposals, 7)
    fail(proposals)
    assert answers[b"a"][0].outcome == "unknown"
    assert answers[b"twin 7"][0].outcome == "unknown"


def test_another_leaders_entry_in_its_place_refuses_original_and_duplicate(proposals, answers):
    """The old leader applies the new one's entry before it has noticed its own end."""
    add(proposals, answers, b"a", b"twin 7")
    take(proposals, 7, applied=6)
    proposed(proposals, 7)
    apply(proposals, 7, 4, ["somebody else's"])
    for name in (b"a", b"twin 7"):
        reply, place = answers[name]
        assert isinstance(reply, Redirect), "an acknowledged message would be lost"
        assert reply.outcome == "not_applied"
        assert place is None


def test_a_deferred_proposal_blocks_the_proposals_behind_it(proposals, answers):
    add(proposals, answers, b"a", b"later 7", b"b")
    batch = take(proposals, 7, applied=6)
    assert [command.header for command in batch] == [b"a stamped"]
    proposed(proposals, 7)
    assert not proposals.is_due(now=NOW * 2, unsynced_bytes=0, applied=6)
    apply(proposals, 7, 3, ["one"])
    assert proposals.is_due(now=NOW * 2, unsynced_bytes=0, applied=7)
    fail(proposals)
    assert answers[b"later 7"][0].outcome == "not_applied"
    assert answers[b"b"][0].outcome == "not_applied"


def test_every_proposal_gets_its_true_outcome_when_leadership_ends(proposals, answers):
    add(proposals, answers, b"in the log")
    take(proposals, 7)
    proposed(proposals, 7)
    add(proposals, answers, b"pending", body=b"x" * 100)
    fail(proposals)
    assert answers[b"in the log"][0].outcome == "unknown"
    assert answers[b"pending"][0].outcome == "not_applied"
    assert proposals.pending_bytes == 0
    assert not proposals.is_pending


def test_an_error_in_admission_also_fails_the_proposals_taken_before_it(proposals, answers):
    add(proposals, answers, b"a", b"bug", b"behind it")
    with pytest.raises(RuntimeError):
        take(proposals, 7)
    assert answers == {}
    fail(proposals)
    assert {name: reply.outcome for name, (reply, _) in answers.items()} == {
        b"a": "not_applied",
        b"bug": "not_applied",
        b"behind it": "not_applied",
    }


def test_a_proposal_added_from_a_failure_callback_stays_pending(proposals, answers):
    def again(reply, place):
        add(proposals, answers, b"again")

    proposals.add(Proposal(b"first", b"", again), NOW)
    fail(proposals)
    assert proposals.is_pending
    assert answers == {}
    fail(proposals)
    assert answers[b"again"][0].outcome == "not_applied"


def test_proposals_are_held_briefly_while_the_log_is_busy(proposals, answers):
    assert not proposals.is_due(now=NOW, unsynced_bytes=0, applied=0)
    add(proposals, answers, b"a")
    assert proposals.is_due(now=NOW, unsynced_bytes=0, applied=0)
    assert not proposals.is_due(now=NOW + HOLD_US - 1, unsynced_bytes=1, applied=0)
    assert proposals.is_due(now=NOW + HOLD_US, unsynced_bytes=1, applied=0)
    add(proposals, answers, b"b", body=bytes(HOLD_BYTES))
    assert proposals.is_due(now=NOW, unsynced_bytes=1, applied=0)


def test_an_entry_waits_for_as_many_as_are_on_their_way(proposals, answers):
    add(proposals, answers, b"a", b"b")
    take(proposals, 1)
    proposed(proposals, 1)
    add(proposals, answers, b"c")
    assert not proposals.is_due(now=NOW, unsynced_bytes=0, applied=0)
    assert proposals.is_due(now=NOW + HOLD_US, unsynced_bytes=0, applied=0)
    add(proposals, answers, b"d")
    assert proposals.is_due(now=NOW, unsynced_bytes=0, applied=0)
    take(proposals, 2)
    proposed(proposals, 2)
    add(proposals, answers, b"e", b"f")
    assert not proposals.is_due(now=NOW, unsynced_bytes=0, applied=0)
    apply(proposals, 1, 3, ["one", "two"])
    assert proposals.is_due(now=NOW, unsynced_bytes=0, applied=1)


def test_proposers_that_need_no_quorum_do_not_delay_the_next_entry(proposals, answers):
    """One publisher who wants no quorum would wait for company each time."""
    proposals.add(Proposal(b"a", b"", answers.to(b"a"), when=TAKEN), NOW)
    proposals.add(Proposal(b"b", b"", answers.to(b"b"), rest=((b"c", b""), (b"d", b""))), NOW)
    assert len(take(proposals, 1)) == 4
    proposed(proposals, 1)
    add(proposals, answers, b"e")
    assert proposals.is_due(now=NOW, unsynced_bytes=0, applied=0)
    take(proposals, 2)
    proposed(proposals, 2)
    fail(proposals)
    add(proposals, answers, b"f")
    assert proposals.is_due(now=NOW, unsynced_bytes=0, applied=0)


def test_late_proposals_are_refused_unless_already_in_the_log(proposals, answers):
    proposals.add(Proposal(b"in the log", b"", answers.to(b"in the log"), NOW + 10), NOW)
    take(proposals, 7)
    proposed(proposals, 7)
    for name, give_up_at in ((b"patient", NOW + 30), (b"late", NOW + 10), (b"later", NOW + 20)):
        proposals.add(Proposal(name, b"body", answers.to(name), give_up_at), NOW)
    add(proposals, answers, b"without a limit")
    proposals.refuse_late(NOW + 9)
    assert answers == {}
    proposals.refuse_late(NOW + 10)
    assert list(answers) == [b"late"]
    problem, place = answers[b"late"]
    assert isinstance(problem, Timeout)
    assert (problem.outcome, place) == ("not_applied", None)
    proposals.refuse_late(NOW + 20)
    assert list(answers) == [b"late", b"later"]
    assert proposals.pending_bytes == len(b"patientbody" + b"without a limit")
    assert [command.header for command in take(proposals, 8)] == [b"patient stamped", b"without a limit stamped"]
    proposed(proposals, 8)
    proposals.refuse_late(NOW + 100)
    assert list(answers) == [b"late", b"later"]


def count_of_an_entry(proposals, index):
    batch = take(proposals, index)
    proposed(proposals, index)
    return len(batch)


def test_an_entry_is_bounded_by_bytes_and_by_commands(proposals, answers):
    add(proposals, answers, b"a", b"b", b"c", body=bytes(TARGET_ENTRY_BYTES // 2))
    assert count_of_an_entry(proposals, 7) == 1
    assert count_of_an_entry(proposals, 8) == 1
    add(proposals, answers, b"huge", body=bytes(3 * TARGET_ENTRY_BYTES))
    assert count_of_an_entry(proposals, 9) == 1
    assert count_of_an_entry(proposals, 10) == 1
    add(proposals, answers, *(b"%d" % number for number in range(MAX_COMMANDS + 1)))
    assert count_of_an_entry(proposals, 11) == MAX_COMMANDS
    assert count_of_an_entry(proposals, 12) == 1
    assert proposals.pending_bytes == 0


def together(proposals, answers, *headers, size=1):
    first, *rest = headers
    commands = [Command(header, bytes(size)) for header in rest]
    proposals.add(Proposal(first, b"", answers.to(first), rest=commands), NOW)


def test_several_commands_enter_one_entry_and_are_answered_once(proposals, answers):
    add(proposals, answers, b"a")
    together(proposals, answers, b"first", b"second", b"third")
    add(proposals, answers, b"b")
    assert proposals.pending_bytes == len(b"afirstsecondthirdb") + 2
    batch = take(proposals, 7)
    assert [(command.header, command.body) for command in batch] == [
        (b"a stamped", b""),
        (b"first stamped", b""),
        (b"second too", b"\0"),
        (b"third too", b"\0"),
        (b"b stamped", b""),
    ]
    assert proposals.pending_bytes == 0
    proposed(proposals, 7)
    place = apply(proposals, 7, 3, ["a", "first", "second", "third", "b"])
    assert answers == {b"a": ("a", place), b"first": ("first", place), b"b": ("b", place)}


@pytest.mark.parametrize(("count", "size"), [(MAX_COMMANDS - 1, 1), (3, TARGET_ENTRY_BYTES // 2)])
def test_the_commands_of_one_proposal_are_never_split_across_entries(proposals, answers, count, size):
    """What does not fit behind others begins the next entry, whatever its size."""
    add(proposals, answers, b"a")
    together(proposals, answers, b"first", *[b"x"] * count, size=size)
    assert count_of_an_entry(proposals, 7) == 1
    assert count_of_an_entry(proposals, 8) == 1 + count


def test_refused_together_nothing_enters(proposals, answers):
    together(proposals, answers, b"refuse", b"second")
    together(proposals, answers, b"later 6", b"second")
    assert take(proposals, 7) == []
    assert isinstance(answers[b"refuse"][0], InvalidArgument)
    fail(proposals)
    assert answers[b"later 6"][0].outcome == "not_applied"


# --- Who hears early ------------------------------------------------------------------------------


def early(proposals, answers):
    """Two proposers in the log at 7 who wait for less than all others."""
    proposals.add(Proposal(b"taken", b"", answers.to(b"taken"), when=TAKEN), NOW)
    proposals.add(Proposal(b"synced", b"", answers.to(b"synced"), when=SYNCED), NOW)
    add(proposals, answers, b"a")
    take(proposals, 7)
    assert answers == {}
    return proposed(proposals, 7)


def test_each_proposal_is_answered_once_at_its_acknowledgement_level(proposals, answers):
    place = early(proposals, answers)
    assert answers == {b"taken": (None, place)}
    proposals.early.synced(6, 3)
    assert list(answers) == [b"taken"]
    proposals.early.synced(7, 3)
    assert answers == {b"taken": (None, place), b"synced": (None, place)}
    committed = apply(proposals, 7, 3, ["one", "two", "three"])
    assert answers[b"a"] == ("three", committed)
    fail(proposals)


def test_a_commit_that_comes_first_is_told(proposals, answers):
    """Two followers may be faster than the leader's own disk."""
    early(proposals, answers)
    committed = apply(proposals, 7, 3, ["one", "two", "three"])
    assert answers[b"synced"] == ("two", committed)
    proposals.early.synced(7, 3)


def test_a_proposal_awaiting_its_sync_fails_as_unknown_when_leadership_ends(proposals, answers):
    early(proposals, answers)
    fail(proposals)
    assert answers[b"synced"][0].outcome == "unknown"
    proposals.early.synced(7, 3)


def test_the_sync_of_another_leaders_entry_is_none_of_ours(proposals, answers):
    """The log was truncated and written anew before this leader has noticed its end."""
    early(proposals, answers)
    proposals.early.synced(7, 4)
    assert list(answers) == [b"taken"]
    fail(proposals)
    assert answers[b"synced"][0].outcome == "unknown"


def test_a_refusal_reaches_a_proposer_that_needs_no_quorum(proposals, answers):
    proposals.add(Proposal(b"refuse", b"", answers.to(b"refuse"), when=TAKEN), NOW)
    take(proposals, 7)
    assert isinstance(answers[b"refuse"][0], InvalidArgument)


def test_a_proposer_that_fails_on_its_answer_harms_nobody_else(proposals, answers):
    def broken(reply, place):
        raise ValueError("no use for this")

    proposals.add(Proposal(b"broken", b"", broken), NOW)
    add(proposals, answers, b"a")
    take(proposals, 7)
    proposed(proposals, 7)
    place = apply(proposals, 7, 3, ["one", "two"])
    assert answers == {b"a": ("two", place)}
