"""Behind a decorator, an argument keeps its name, its type and its place in a template, or the call is refused."""

import asyncio
import enum
import inspect
import json
from contextlib import contextmanager, nullcontext
from datetime import date
from decimal import Decimal
from functools import cache, partial, update_wrapper, wraps
from itertools import product
from uuid import UUID

import pytest
from asgiref.sync import sync_to_async
from prometheus_client import Summary

from raftq.errors import InvalidCall
from raftq.jobs import Jobs
from raftq.jobs.calls.format import Call, decode, encode
from raftq.jobs.core.call_verdicts import judge_call
from raftq.jobs.core.task_options import DeclaredTask, TaskOptions


def passing(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)

    return wrapper


@contextmanager
def in_transaction():
    yield


def with_session(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        with nullcontext("session") as session:
            return function(session, *args, **kwargs)

    return wrapper


def with_keyword(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        kwargs["session"] = "session"
        return function(*args, **kwargs)

    return wrapper


def with_partial(function):
    return update_wrapper(partial(function, "session"), function)


def with_copied_signature(function):
    wrapper = with_session(function)
    wrapper.__signature__ = inspect.signature(function)
    return wrapper


class WithSession:
    def __init__(self, function):
        update_wrapper(self, function)
        self.function = function

    def __call__(self, *args, **kwargs):
        return self.function("session", *args, **kwargs)


def plain(user, template="default", language="en"):
    return locals()


def session_first(session, user, template="default", language="en"):
    return locals()


def session_keyword(user, template="default", language="en", *, session=None):
    return locals()


class Mailer:
    @passing
    def send(self, user, template="default", language="en"):
        return locals()


PASSING = [
    Mailer().send,
    Summary("seconds", "", registry=None).time()(plain),
    *(decorate(plain) for decorate in (passing, sync_to_async, cache, in_transaction())),
    with_keyword(session_keyword),
]
SUPPLYING = [
    *(decorate(session_first) for decorate in (with_session, with_partial, with_copied_signature, WithSession)),
    passing(with_session(passing(session_first))),
]
CALLS = [
    ((7,), {}),
    ((7, "welcome"), {}),
    ((7, "welcome", "de"), {}),
    ((7,), {"language": "de"}),
    ((), {"user": 7, "template": "welcome"}),
]
NAMES = ["user", "template", "language"]


def declaration(function, *, takes_context=False):
    options = {"queue_name": "default", "options": TaskOptions(), "is_async": False}
    return DeclaredTask(name="task", function=function, takes_context=takes_context, **options)


def key_of(function, template, args, kwargs, *, takes_context=False):
    return declaration(function, takes_context=takes_context).key(template, args, kwargs).decode()


def received(function, args, kwargs):
    arguments = function(*args, **kwargs)
    return asyncio.run(arguments) if inspect.iscoroutine(arguments) else arguments


@pytest.mark.parametrize("function", PASSING + SUPPLYING, ids=lambda _: "")
def test_a_template_has_the_value_that_the_function_gets_or_asks_for_keywords(function):
    for (args, kwargs), name in product(CALLS, NAMES):
        try:
            key = key_of(function, f"{{{name}}}", args, kwargs)
        except InvalidCall as error:
            refusal = str(error)
            assert "by keyword" in refusal
            assert args
            assert len(args) < 3 or function in SUPPLYING, "a call that fills every parameter is not in doubt"
        else:
            assert key == str(received(function, args, kwargs)[name])


@pytest.mark.parametrize("function", [plain, *PASSING], ids=lambda _: "")
def test_a_template_of_the_first_parameter_is_never_in_doubt(function):
    assert {key_of(function, "{user}/{0}", *call) for call in CALLS} == {"7/7"}


@pytest.mark.parametrize("option", ["key", "dedup_id", "unique"])
def test_no_call_gets_the_id_of_another_user(option):
    jobs = Jobs()
    task = jobs.task(**{option: "{user}"})(with_session(session_first))
    with jobs.testing() as recorded:
        with pytest.raises(InvalidCall, match=f"the {option} of .* by keyword"):
            task.enqueue(1, "welcome")
        task.enqueue(1)
        task.enqueue(2, template="welcome")
        task.enqueue(user=3, template="welcome")
        task.enqueue(user=1)
    assert len(recorded.calls) == (4 if option == "key" else 3)


def test_a_decorator_may_name_its_own_parameters():
    taking = wraps(plain)(lambda _tenant, *args: plain(*args))
    reordering = wraps(plain)(lambda template, user: plain(user, template))
    supplying = wraps(session_first)(lambda user, template: session_first("session", user, template))
    declaring = with_session(session_first)
    declaring.__signature__ = inspect.signature(plain)
    assert key_of(taking, "{user}", ("acme", 7, "welcome", "de"), {}) == "7"
    assert key_of(wraps(lambda user: None)(lambda user, _tenant: None), "{user}", (7, "acme"), {}) == "7"
    assert key_of(reordering, "{user}", ("welcome", 7), {}) == "7"
    assert key_of(supplying, "{user}", (7, "welcome"), {}) == "7"
    assert key_of(declaring, "{user}", (7, "welcome"), {}) == "7"
    with pytest.raises(InvalidCall, match="by keyword"):
        key_of(taking, "{user}", ("acme", 7), {})


def test_a_decorator_may_supply_an_argument_after_one_that_it_names():
    def send(user, session, language="en", template=""): ...

    function = wraps(send)(lambda user, *args, **kwargs: send(user, "session", *args, **kwargs))
    with pytest.raises(InvalidCall, match="by keyword"):
        key_of(function, "{user}-{language}", (7, "de"), {})
    assert key_of(function, "{user}-{language}", (7,), {"language": "de"}) == "7-de"
    stored = Call(task="task", args=[7, "de"], argument_names=["user", "language"], other_parameters=["session"])
    assert judge_call(declaration(function), stored).wait_reason is None


def test_an_earlier_release_may_have_listed_the_context():
    def many(context, *users): ...
    def send(context, session, user): ...

    supplying = wraps(send)(lambda context, *args: send(context, "session", *args))
    for function, names, others in (many, None, ["context", "*users"]), (supplying, ["user"], ["context", "session"]):
        stored = Call(task="task", args=[7], argument_names=names, other_parameters=others)
        assert judge_call(declaration(function, takes_context=True), stored).wait_reason is None


def test_a_context_is_no_argument_of_the_call():
    def send(context, user, template="default"): ...

    for function in send, passing(send), wraps(send)(lambda context, *args: None):
        assert key_of(function, "{user}", (7,), {}, takes_context=True) == "7"


@pytest.mark.parametrize(
    ("template", "expected"),
    [("{}-{}", "7-3"), ("{user:0{width}}", "007"), ("{rest[0][id]}", "9"), ("{more[user]}-{extra}", "8-x")],
)
def test_every_kind_of_field_and_parameter(template, expected):
    def send(user, /, width, *rest, **more):
        return user, width, rest, more

    for function in [send] if "rest" in template else [send, passing(send)]:
        assert key_of(function, template, (7, 3, {"id": 9}), {"user": 8, "extra": "x"}) == expected


Plan = enum.IntEnum("Plan", "FREE PAID")
Speed = enum.IntEnum("Speed", "SLOW FAST")


@pytest.mark.parametrize("decorate", [passing, with_session])
def test_a_typed_argument_keeps_its_type_whichever_parameter_it_reaches(decorate):
    jobs, seen = Jobs(), []

    def note(plan: Plan, speed: Speed, order: UUID, price: Decimal, text: str = "", day: date | None = None):
        seen.extend([plan, speed, order, price])

    def in_session(db: "Missing", plan: Plan, speed: Speed, order: UUID, price: Decimal, text: str = ""):  # noqa: F821
        note(plan, speed, order, price)

    task = jobs.task(name="note")(decorate(note if decorate is passing else in_session))
    values = [Plan.PAID, Speed.SLOW, UUID(int=7), Decimal("1.50")]
    with jobs.testing() as recorded:
        task.enqueue(*values)
        recorded.drain()
    assert repr(seen) == repr(values)


SIGNATURES = ["a", "a, b", "a, b=0", "b, a=0", "a=0, b=0", "b=0, a=0", "a, c=0", "a, c=0, b=0", "a, b=0, c=0"]
SIGNATURES += ["a, *, b=0", "a, *rest", "a, b=0, *rest"]


def versions():
    for signature in SIGNATURES:
        function = eval(f"lambda {signature}: locals()")
        yield function
        yield passing(function)
        yield with_session(eval(f"lambda session, {signature}: locals()"))


def parameters_by_value(function, args, kwargs):
    """Make the call, and return which parameter has got each of its arguments. It is None if Python refuses."""
    try:
        got = function(*args, **kwargs)
    except TypeError:
        return None
    found = {value: name for name, value in got.items()} | dict.fromkeys(got.get("rest", ()), "rest")
    return [found[value] for value in args]


def test_no_deploy_gives_an_argument_another_name_and_an_unchanged_task_runs():
    functions = list(versions())
    for old, (args, kwargs) in product(functions, [((1,), {}), ((1, 2), {}), ((1, 2, 3), {}), ((1,), {"b": 2})]):
        if (meant := parameters_by_value(old, args, kwargs)) is not None:
            call = decode(encode(declaration(old).call_with(args, kwargs)))
            assert judge_call(declaration(old), call).wait_reason is None
            for new in functions:
                if judge_call(declaration(new), call).wait_reason is None:
                    assert parameters_by_value(new, args, kwargs) in (meant, None), (call, inspect.signature(new))


@pytest.mark.parametrize(
    "names",
    [
        {},
        {"argument_names": ["user"]},
        {"argument_names": ["user"], "other_parameters": ["session", "template", "language"]},
    ],
)
def test_a_call_that_an_earlier_release_has_named_through_the_decorator_runs(names):
    call = decode(json.dumps({"task": "task", "args": [7], **names}).encode())
    for function in passing(plain), with_session(session_first):
        assert judge_call(declaration(function), call).wait_reason is None
