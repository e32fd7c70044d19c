"""Passes a value between two versions of an application, as the bytes of a call or of a result."""

from raftq.jobs.calls.format import Call, decode, encode
from raftq.jobs.core.typed_calls import read_arguments, write_arguments
from raftq.jobs.outcomes import JobOutcome, decode_outcome
from raftq.jobs.values.hints import TypeHint

REMOTE = object()
"""In place of the sender's annotation: it has none."""


def taking(annotation):
    def take(value: annotation):
        pass

    return [] if annotation is REMOTE else [take]


def body_of(value, annotation):
    return encode(write_arguments(Call(task="take", args=[value]), taking(annotation)))


def as_argument(value, old, new):
    return read_arguments(decode(body_of(value, old)), taking(new)).args[0]


def as_result(value, old, new):
    outcome = decode_outcome(JobOutcome(task="give", id="1").encode_with(value, TypeHint(old)))
    assert not outcome.reason, outcome.error
    return outcome.read_value(TypeHint(new))
