"""A key or dedup id is made from the argument that its template names. In doubt, no call is dropped."""

import asyncio
import enum
import inspect
from contextlib import contextmanager, nullcontext
from contextvars import copy_context
from functools import cache, partial, update_wrapper, wraps
from itertools import product
from threading import Thread

import pytest
from asgiref.sync import sync_to_async
from prometheus_client import Summary

from raftq.errors import InvalidArgument
from raftq.jobs import Jobs
from raftq.jobs.core.task_options import DeclaredTask, TaskOptions


def passing(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)

    return wrapper


def in_thread(function):
    @wraps(function)
    async def wrapper(*args, **kwargs):
        return await asyncio.to_thread(function, *args, **kwargs)

    return wrapper


def adapting(function):
    @wraps(function)
    async def wrapper(*args, **kwargs):
        return await sync_to_async(function)(*args, **kwargs)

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


def run_in_session(function, args, kwargs):
    return function("session", *args, **kwargs)


def with_helper(function):
    return wraps(function)(lambda *args, **kwargs: run_in_session(function, args, kwargs))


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


def rebuilding(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        args = ("session", *args)
        return function(*args, **kwargs)

    return wrapper


def as_target(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        Thread(target=function, args=args, kwargs=kwargs).start()

    return wrapper


def in_context(function):
    return wraps(function)(lambda *args, **kwargs: copy_context().run(function, *args, **kwargs))


def without_source(function, decorate=with_session):
    wrapper = decorate(function)
    wrapper.__code__ = wrapper.__code__.replace(co_filename="<absent>")
    return wrapper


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


CLEAR = [
    plain,
    Mailer().send,
    in_context(plain),
    without_source(plain, passing),
    Summary("seconds", "", registry=None).time()(plain),
    *(decorate(plain) for decorate in (passing, in_thread, adapting, sync_to_async, cache, in_transaction())),
    *(
        decorate(session_first)
        for decorate in (with_session, with_helper, with_partial, with_copied_signature, WithSession)
    ),
    with_keyword(session_keyword),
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


def declaration(function, *, dedup_id=None, takes_context=False):
    return DeclaredTask(
        name="task",
        function=function,
        queue_name="default",
        options=TaskOptions(dedup_id=dedup_id),
        is_async=False,
        takes_context=takes_context,
    )


def key_of(function, template, args, kwargs, *, takes_context=False):
    return declaration(function, takes_context=takes_context).key(template, args, kwargs).decode()


def assert_told_apart(function, template, *calls):
    """Assert that each call has an id of its own, which a repeat has too."""
    task = declaration(function, dedup_id=template)
    ids = {task.dedup_id(args, {}) for args in calls * 2}
    assert len(ids - {None}) == len(calls)


def received(function, args, kwargs):
    arguments = function(*args, **kwargs)
    return asyncio.run(arguments) if inspect.iscoroutine(arguments) else arguments


@pytest.mark.parametrize("function", CLEAR, ids=map(str, range(len(CLEAR))))
def test_a_template_has_the_value_that_the_function_gets(function):
    for call, name in product(CALLS, NAMES):
        assert key_of(function, f"{{{name}}}", *call) == str(received(function, *call)[name])


@pytest.mark.parametrize("decorate", [rebuilding, without_source, partial(without_source, decorate=rebuilding)])
def test_an_unclear_decorator_drops_no_call(decorate):
    function = decorate(session_first)
    assert_told_apart(function, "{user}", (7, "welcome"), (8, "welcome"))
    assert key_of(function, "{user}", (), {"user": 7}) == "7"
    assert key_of(function, "{user}", (7,), {}) == "7"
    assert key_of(function, "{0}", (7, "welcome"), {}) == "7"


def test_an_argument_that_a_decorator_supplies_makes_no_id():
    with pytest.raises(InvalidArgument, match="no argument 'session'"):
        key_of(with_session(session_first), "{session}", (7,), {})
    assert declaration(with_keyword(session_keyword), dedup_id="{session}").dedup_id((7,), {}) is None


def test_a_decorator_may_take_reorder_or_convert_arguments():
    taking = wraps(plain)(lambda _tenant, *args: plain(*args))
    reordering = wraps(plain)(lambda template, user: plain(user, template))
    converting = wraps(plain)(lambda user_id, template: plain(int(user_id), template))
    assert key_of(taking, "{user}", ("acme", 7), {}) == "7"
    assert key_of(reordering, "{user}", ("welcome", 7), {}) == "7"
    assert key_of(converting, "{user}", ("7", "welcome"), {}) == "7"


def test_an_unclear_decorator_may_supply_an_argument_in_the_middle():
    @wraps(plain)
    def wrapper(*args):
        changed = list(args)
        changed.insert(1, "supplied")
        return plain(*changed)

    assert_told_apart(wrapper, "{user}-{language}", (7, "de"), (7, "fr"), (8, "de"))


def test_a_context_is_no_argument_of_the_call():
    def send(context, session, user, template="default"):
        return context, session, user, template

    function = wraps(send)(lambda context, *args: send(context, "session", *args))
    assert key_of(function, "{user}", (7, "welcome"), {}, takes_context=True) == "7"


@pytest.mark.parametrize(
    ("template", "expected"),
    [("{}-{}", "7-3"), ("{user:0{width}}", "007"), ("{rest[0][id]}", "9"), ("{more[user]}-{extra}", "8-x")],
)
def test_every_kind_of_field_and_parameter(template, expected):
    def send(user, /, width, *rest, **more):
        return user, width, rest, more

    for function in (send, passing(send)):
        assert key_of(function, template, (7, 3, {"id": 9}), {"user": 8, "extra": "x"}) == expected


def test_only_a_repeated_user_is_a_duplicate():
    jobs = Jobs()
    task = jobs.task(dedup_id="{user}")(with_session(session_first))
    with jobs.testing():
        ids = [task.enqueue(user, "welcome").id for user in (1, 2, 3, 1)]
    assert len(set(ids)) == 3
    assert ids[0] == ids[3]


def test_arguments_are_followed_into_a_thread_and_a_converted_keyword():
    converting = wraps(plain)(lambda user, template: plain(user, template=template.lower()))
    for function in (as_target(plain), converting):
        assert key_of(function, "{template}", (7, "welcome"), {}) == "welcome"


def test_a_wrapper_that_takes_an_argument_never_lends_it_to_a_template():
    taking = wraps(plain)(lambda _tenant, *args: plain(*args))
    assert key_of(without_source(taking, lambda same: same), "{user}", ("acme", 7), {}) == "7"
    unclear = wraps(plain)(lambda _tenant, *args: plain(*map(str, args)))
    assert_told_apart(unclear, "{user}", ("acme", 7), ("acme", 8))


def test_a_default_that_a_decorator_replaces_may_depend_on_any_argument():
    @wraps(plain)
    def assigning(*args, language=None):
        language = language or "de"
        return plain(*args, language=language)

    @wraps(plain)
    def updating(*args, **kwargs):
        kwargs.update(language="de")
        return plain(*args, **kwargs)

    for function in (assigning, updating):
        assert_told_apart(function, "{language}", (7,), (8,))
        assert key_of(function, "{language}", (7,), {}) == "en"
    assert key_of(assigning, "{language}", (7,), {"language": "fr"}) == "fr"


def test_a_helper_behind_a_library_may_supply_an_argument():
    def in_session(function, *args):
        return function("session", *args)

    adapted = sync_to_async(in_session)
    for wrapper in (
        lambda *args: asyncio.to_thread(in_session, session_first, *args),
        lambda *args: adapted(session_first, *args),
    ):
        assert_told_apart(wraps(session_first)(wrapper), "{user}", (7, "welcome"), (8, "welcome"))


def composed(function):
    inner = passing(function)
    return wraps(function)(lambda *args, **kwargs: inner(*args, **kwargs))  # noqa: PLW0108


def binding(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        bound = inspect.signature(function).bind(*args, **kwargs)
        return function(*bound.args, **bound.kwargs)

    return wrapper


Plan = enum.StrEnum("Plan", "FREE PAID")


@pytest.mark.parametrize("option", ["dedup_id", "unique"])
@pytest.mark.parametrize("decorate", [composed, binding])
def test_an_unclear_decorator_that_moves_nothing_works_with_one_warning(decorate, option, caplog):
    jobs, ran = Jobs(), []

    @jobs.task(key="{user}", **{option: "{user:03d}"})
    @decorate
    def send(plan: Plan, user: int, language="en"):
        ran.append((plan.name, user))

    with jobs.testing() as recorded:
        for user in 1, 2, 1:
            send.enqueue(Plan.PAID, user)
        recorded.drain()
    assert ran == [("PAID", 1), ("PAID", 2)]
    assert [call.key for call in recorded.calls] == [b"1", b"2"]
    [warning] = caplog.messages
    assert "by keyword" in warning


@pytest.mark.parametrize("option", ["dedup_id", "unique"])
@pytest.mark.parametrize(
    ("template", "count", "warnings"),
    [
        ("{request_id}", 4, 0),
        ("{request_id!s:>9}", 4, 0),
        ("{1}", 4, 0),
        ("{mail[id]}", 4, 0),
        ("mail-{request_id}", 4, 1),
        ("{mail[to]}-{request_id}", 3, 1),
    ],
)
def test_none_is_no_id_but_is_a_key(option, template, count, warnings, caplog):
    jobs = Jobs()
    declare = jobs.task(name="mail", key="{request_id}", **{option: template})
    task = declare(lambda mail, request_id=None: None)
    with jobs.testing() as recorded:
        for to in "ada", "bob", "bob":
            task.enqueue({"to": to, "id": None})
        for _ in range(2):
            task.enqueue({"to": "ada", "id": "None"}, 0)
    assert [call.key for call in recorded.calls] == [b"None"] * (count - 1) + [b"0"]
    assert len(caplog.messages) == warnings


@pytest.mark.parametrize(
    ("options", "count"), [({"unique": "{team}"}, 1), ({"dedup_id": "digest-{team}"}, 1), ({"dedup_id": "{team}"}, 2)]
)
def test_none_is_a_value_in_a_call_that_passes_nothing_else(options, count):
    jobs = Jobs()
    task = jobs.task(name="digest", **options)(lambda team=None: None)
    with jobs.testing() as recorded:
        task.enqueue()
        task.enqueue(None)
    assert len(recorded.calls) == count


@pytest.mark.parametrize("option", ["dedup_id", "unique"])
def test_none_for_another_parameter_makes_another_call(option):
    jobs = Jobs()
    declare = jobs.task(name="export", **{option: "export-{request_id}"})
    task = declare(lambda request_id=None, limit=10, days=7: None)
    with jobs.testing() as recorded:
        task.enqueue()
        task.enqueue(None, None)
        task.enqueue(days=None)
    assert len(recorded.calls) == 3


def test_none_as_the_value_of_a_dedup_id_gets_a_warning(caplog):
    jobs = Jobs()
    task = jobs.task(name="sync", dedup_id="sync-{request_id}")(lambda request_id=None: None)
    with jobs.testing():
        task.enqueue()
        task.enqueue()
    [warning] = caplog.messages
    assert "are duplicates" in warning


def test_a_missing_id_is_not_replaced_by_another_candidate():
    task = declaration(composed(lambda tenant, user, request_id=None: None), dedup_id="{request_id}")
    assert task.dedup_id(("acme", "ada"), {}) is None
