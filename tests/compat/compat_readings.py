"""Versions of one task, the calls that each stores, and how each reads stored calls."""

import enum
from dataclasses import make_dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from functools import wraps
from pathlib import Path
from typing import NamedTuple
from uuid import UUID

import pydantic

import raftq
from raftq.jobs import Jobs
from raftq.jobs.calls.format import decode
from raftq.jobs.core.call_verdicts import misfit_before_call
from raftq.jobs.core.typed_calls import fill_template
from raftq.jobs.outcomes import JobOutcome, decode_outcome

SIGNATURES = [
    "a", "a, b=0", "b, a=0", "a, c=0", "a, c=0, b=0", "a, b=0, c=0", "a, *, b=0", "a, /, b=0", "a, b, c",
    "a, *rest", "a, *more", "a, b=0, *rest", "a, *rest, b=0", "*rest", "a, **options",
]  # fmt: skip
CALLS = [([1], {}), ([1, 2], {}), ([1, 2, 3], {}), ([1], {"b": 2}), ([], {"a": 1})]


def _typed_values():
    """Return annotations, each with a value. Those of the same name are versions of one class."""
    enums = [
        kind("Level", members)
        for kind in (enum.Enum, enum.IntEnum, enum.Flag)
        for members in ("LOW HIGH", "HIGH LOW", "NONE TOP")
    ]
    fields = [[("x", int), ("y", int)], [("y", int), ("x", int)], [("x", str), ("z", int)]]
    records = [make_dataclass("Point", each) for each in fields]
    records += [NamedTuple("Point", each) for each in fields]
    records += [pydantic.create_model("Point", **{name: (kind, ...) for name, kind in each}) for each in fields]
    points = [
        (record, record(**{name: kind(ord(name)) for name, kind in each}))
        for record, each in zip(records, fields * 3, strict=True)
    ]
    singles = [UUID(int=7), Decimal("1.50"), date(2030, 1, 2), datetime(2030, 1, 2, tzinfo=UTC)]
    singles += [Path("a"), b"\xff", "text", 1]
    return [
        *((each, each(1)) for each in enums),
        *((list[each] | None, [each(2)]) for each in enums[:4]),
        *points,
        *((type(each), each) for each in singles),
    ]


TYPED = _typed_values()


def with_session(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        return function("session", *args, **kwargs)

    return wrapper


def returning_arguments(signature):
    return eval(f"lambda {signature}: locals()")


def echoing(annotation):
    def echo(value: annotation) -> annotation:
        return value

    return echo


def versions(group):
    """Return each version's function, with the calls that it sends."""
    if group == "typed":
        return [(echoing(annotation), [([value], {})]) for annotation, value in TYPED]
    functions = [returning_arguments(each) for each in SIGNATURES]
    functions += [with_session(returning_arguments(f"session, {each}")) for each in SIGNATURES[:5]]
    return [(function, CALLS) for function in functions]


def id_with_numbers(value):
    """The text of "{value}". As the template of an id, that would be refused for a member's number."""
    return fill_template("{value}", [], {"value": value}, [value])


def send(url, prefix, group):
    """Return each stored call with its sender's number, key and `unique` identity, and its result's record."""
    stored = []
    with raftq.Client(url) as client:
        for number, (function, calls) in enumerate(versions(group)):
            jobs = Jobs(url, queue_prefix=prefix + group, queue_options={"ordering": "key"})
            template = "{value}" if group == "typed" else lambda *args, **kwargs: f"{args}{kwargs}"
            id_template = template if group == "plain" else id_with_numbers
            task = jobs.task(name=f"t{number}", key=template, dedup_id=id_template)(function)
            unique = jobs.task(name="unique", unique=id_template)(function)
            for args, kwargs in calls:
                try:
                    task.enqueue(*args, **kwargs)
                except raftq.InvalidCall:
                    continue
                [message] = client.receive(f"{prefix}{group}default", wait=30)
                message.ack()
                body = message.body.decode().replace(decode(message.body).id, "id")
                identity = unique._definition.unique_id("default", args, kwargs)
                outcome = JobOutcome(task="t", id="1")
                record = outcome.encode_with(args and args[0], task._definition.returns).decode()
                stored.append([number, body, message.key.hex(), identity, record])
            jobs.close()
    return stored


def read(stored, group):
    """Return, for each version and stored call, what the task gets or why not, and likewise for the result."""
    rows = []
    for function, _ in versions(group):
        jobs = Jobs("raftq://127.0.0.1:7400")
        for number in {each[0] for each in stored}:
            task = jobs.task(name=f"t{number}")(function)._definition
        for _, body, _, _, record in stored:
            call = decode(body.encode())
            result = outcome_of(decode_outcome(record.encode()).read_value, task.returns)
            rows.append([outcome_of(run, jobs._tasks, call), result])
    return rows


def run(tasks, call):
    task = tasks.get(call.task)
    if problem := misfit_before_call(task, call, may_lack_arguments=False):
        raise TypeError(problem)
    call = tasks.read(call)
    return task.function(*call.args, **call.kwargs)


def outcome_of(function, *args):
    try:
        return repr(function(*args))
    except Exception as error:
        return f"{type(error).__name__}: {error}"
