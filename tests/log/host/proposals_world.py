"""Proposals without a group: an admission that says what it is told, and answers that are remembered."""

from raftq.errors import InvalidArgument
from raftq.log.host.proposals import LogPosition, Proposal, Redirect
from raftq.log.machine import Admitted, DuplicateOf, Later
from raftq.log.raft.entry import COMMANDS, build

NOW = 1_000_000


class Verdicts:
    """An admission that says what the header says."""

    def __init__(self):
        self.seen = []

    def admit(self, header, body, index, log_time, rest):
        self.seen.append((header, index, log_time))
        word, _, number = header.partition(b" ")
        if word == b"twin":
            return DuplicateOf(int(number), f"original {int(number)}")
        if word == b"bug":
            raise RuntimeError("a bug of the machine")
        if word == b"later":
            return Later(int(number))
        if word == b"refuse":
            return InvalidArgument("no")
        return Admitted(header + b" stamped", tuple(header + b" too" for header, _ in rest))

    def applied(self, index):
        pass


class Answers(dict):
    """What each proposer heard; hearing twice is a failure."""

    def to(self, name):
        def done(reply, place):
            assert name not in self, f"{name} was answered twice"
            self[name] = (reply, place)

        return done


def add(proposals, answers, *headers, body=b""):
    for header in headers:
        proposals.add(Proposal(header, body, answers.to(header)), NOW)


def take(proposals, index, applied=0):
    def place(asked):
        return LogPosition(asked, 1, bytes(16), 0) if asked <= applied else None

    return proposals.take(Verdicts(), index=index, log_time=5, position=place)


def proposed(proposals, index):
    """What was taken is in the log of the leader of term 3."""
    place = LogPosition(index, 3, b"%16d" % index, 5)
    proposals.proposed(place)
    return place


def entry_at(index, term):
    return build(previous_chain=bytes(16), index=index, term=term, kind=COMMANDS, log_time=5)


def apply(proposals, index, term, replies=()):
    entry = entry_at(index, term)
    place = LogPosition(index, term, entry.chain, 5)
    proposals.applied(entry, list(replies), place, lambda: Redirect("n2"))
    return place


def fail(proposals):
    proposals.fail(unknown=Redirect("n2", applied=True), not_applied=Redirect("n2"))
