"""Proposals in company: each is answered exactly once, with what is true, like those that come alone."""

import pytest
from proposals_world import NOW, Verdicts, add, apply, fail, proposed, take

from raftq.base.limits import HOLD_US, TARGET_ENTRY_BYTES
from raftq.errors import RaftqError
from raftq.log.host.proposals.coalesced import too_late
from raftq.log.host.proposals.pending import Redirect
from raftq.log.raft import Command


class Friends:
    """A company of named members; one whose name begins with `alone` does not simply enter."""

    def __init__(self, proposals, answers, *names):
        self.since = NOW
        self.patience = NOW + 100
        self.wake_at_count = None
        self.proposals, self.answers = proposals, answers
        self.names = list(names)

    def __len__(self):
        return len(self.names)

    def enter(self, admission, index):
        assert isinstance(admission, Verdicts)
        self.go_alone([name for name in self.names if name.startswith(b"alone")])
        self.names = [name for name in self.names if not name.startswith(b"alone")]
        return [Command(name, b"body") for name in self.names]

    def refuse_late(self, now):
        if now >= self.patience:
            names, self.names = self.names, []
            for name in names:
                self.answers.to(name)(too_late(), None)

    def go_alone(self, names):
        add(self.proposals, self.answers, *names)

    def complete(self, heard, place):
        for at, name in enumerate(self.names):
            reply = heard if isinstance(heard, RaftqError) else heard[at]
            self.answers.to(name)(reply, place)


@pytest.fixture
def add_coalesced(proposals, answers):
    def add_coalesced(*names):
        company = Friends(proposals, answers, *names)
        proposals.add_coalesced(company)
        return company

    return add_coalesced


def headers(batch):
    return [command.header for command in batch]


def outcomes(answers):
    return {name: reply.outcome for name, (reply, _) in answers.items()}


def test_a_company_enters_first_and_each_member_hears_its_reply(proposals, answers, add_coalesced):
    add(proposals, answers, b"a")
    add_coalesced(b"x", b"y")
    assert headers(take(proposals, 7)) == [b"x", b"y", b"a stamped"]
    assert not proposals.is_pending
    proposed(proposals, 7)
    assert answers == {}
    place = apply(proposals, 7, 3, ["to x", "to y", "to a"])
    assert answers == {b"x": ("to x", place), b"y": ("to y", place), b"a": ("to a", place)}


def test_a_publish_that_cannot_coalesce_is_admitted_separately_into_the_same_entry(proposals, answers, add_coalesced):
    add_coalesced(b"x", b"alone", b"y")
    assert headers(take(proposals, 7)) == [b"x", b"y", b"alone stamped"]
    proposed(proposals, 7)
    apply(proposals, 7, 3, ["to x", "to y", "to the third"])
    assert answers[b"alone"][0] == "to the third"


def test_coalesced_proposals_that_are_all_left_out_leave_no_command(proposals, answers, add_coalesced):
    add_coalesced(b"alone")
    assert headers(take(proposals, 7)) == [b"alone stamped"]
    proposed(proposals, 7)
    apply(proposals, 7, 3, ["yes"])
    assert answers[b"alone"][0] == "yes"


def test_an_entry_waits_for_members_as_for_others(proposals, answers, add_coalesced):
    add_coalesced(b"x", b"y", b"z")
    assert proposals.is_due(now=NOW, unsynced_bytes=0, applied=0)
    take(proposals, 1)
    proposed(proposals, 1)
    company = add_coalesced(b"u")
    assert company.wake_at_count == 3
    add(proposals, answers, b"a")
    assert not proposals.is_due(now=NOW, unsynced_bytes=0, applied=0)
    assert company.wake_at_count == 2, "the company does not know when a turn is wanted"
    assert proposals.is_due(now=NOW + HOLD_US, unsynced_bytes=0, applied=0)
    company.names.append(b"v")
    assert proposals.is_due(now=NOW, unsynced_bytes=0, applied=0)


def test_whose_time_is_over_hears_and_enters_no_log(proposals, answers, add_coalesced):
    add_coalesced(b"x", b"y")
    proposals.refuse_late(NOW + 99)
    assert answers == {}
    proposals.refuse_late(NOW + 100)
    assert outcomes(answers) == {b"x": "not_applied", b"y": "not_applied"}
    assert take(proposals, 7) == []


def test_coalesced_publishes_do_not_starve_other_proposals(proposals, answers, add_coalesced):
    """What needs an entry of its own, or nothing in flight, would wait for as long as others come together."""
    add(proposals, answers, b"large", body=bytes(TARGET_ENTRY_BYTES))
    add_coalesced(b"x")
    assert headers(take(proposals, 1)) == [b"x"]
    proposed(proposals, 1)
    add_coalesced(b"y")
    assert headers(take(proposals, 2)) == [b"large stamped"]
    proposed(proposals, 2)
    add(proposals, answers, b"later 2", b"behind it")
    assert headers(take(proposals, 3)) == [b"y"]
    proposed(proposals, 3)
    add_coalesced(b"z")
    assert take(proposals, 4) == [], "company went before who has waited"
    assert headers(take(proposals, 4)) == [b"z"]


def test_at_the_end_of_leadership_members_hear_the_truth(proposals, answers, add_coalesced):
    add_coalesced(b"in the log")
    take(proposals, 7)
    proposed(proposals, 7)
    add_coalesced(b"gathering")
    fail(proposals)
    assert outcomes(answers) == {b"in the log": "unknown", b"gathering": "not_applied"}


def test_another_leaders_entry_in_its_place_refuses_all_members(proposals, answers, add_coalesced):
    add_coalesced(b"x", b"y")
    take(proposals, 7)
    proposed(proposals, 7)
    apply(proposals, 7, 4, ["somebody else's", "and another"])
    assert [type(reply) for reply, _ in answers.values()] == [Redirect, Redirect]
    assert outcomes(answers) == {b"x": "not_applied", b"y": "not_applied"}


def test_when_judging_fails_the_company_hears_too(proposals, answers, add_coalesced):
    add_coalesced(b"x")
    add(proposals, answers, b"bug")
    with pytest.raises(RuntimeError):
        take(proposals, 7)
    assert answers == {}
    fail(proposals)
    assert outcomes(answers) == {b"x": "not_applied", b"bug": "not_applied"}
