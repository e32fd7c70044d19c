"""A key or dedup id is made from the argument that its template names, or the call is refused."""

import asyncio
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
from raftq.jobs.core.task_options import Declaration, TaskOptions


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
    *(
        decorate(plain)
        for decorate in (passing, in_thread, adapting, sync_to_async, cache, in_transaction())
    ),
    *(
        decorate(session_first)
        for decorate in (
            with_session,
            with_helper,
            with_partial,
            with_copied_signature,
            WithSession,
        )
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


def key_of(function, template, args, kwargs, *, takes_context=False):
    task = Declaration(
        name="task",
        function=function,
        queue_name="default",
        options=TaskOptions(),
        is_async=False,
        takes_context=takes_context,
    )
    return task.key(template, args, kwargs).decode()


def received(function, args, kwargs):
    arguments = function(*args, **kwargs)
    return asyncio.run(arguments) if inspect.iscoroutine(arguments) else arguments


@pytest.mark.parametrize("function", CLEAR, ids=map(str, range(len(CLEAR))))
def test_a_template_has_the_value_that_the_function_gets(function):
    for call, name in product(CALLS, NAMES):
        assert key_of(function, f"{{{name}}}", *call) == str(received(function, *call)[name])


@pytest.mark.parametrize(
    "decorate", [rebuilding, without_source, partial(without_source, decorate=rebuilding)]
)
def test_an_unclear_decorator_needs_a_keyword_where_it_matters(decorate):
    function = decorate(session_first)
    with pytest.raises(InvalidArgument, match="pass 'user' by keyword"):
        key_of(function, "{user}", (7, "welcome"), {})
    assert key_of(function, "{user}", (), {"user": 7}) == "7"
    assert key_of(function, "{user}", (7,), {}) == "7"
    assert key_of(function, "{0}", (7, "welcome"), {}) == "7"


@pytest.mark.parametrize("function", [with_session(session_first), with_keyword(session_keyword)])
def test_an_argument_that_a_decorator_supplies_is_refused(function):
    with pytest.raises(InvalidArgument, match="no argument 'session'"):
        key_of(function, "{session}", (7,), {})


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

    with pytest.raises(InvalidArgument, match="pass 'language' by keyword"):
        key_of(wrapper, "{user}-{language}", (7, "de"), {})


def test_a_context_is_no_argument_of_the_call():
    def send(context, session, user, template="default"):
        return context, session, user, template

    function = wraps(send)(lambda context, *args: send(context, "session", *args))
    assert key_of(function, "{user}", (7, "welcome"), {}, takes_context=True) == "7"


@pytest.mark.parametrize(
    ("template", "expected"),
    [
        ("{}-{}", "7-3"),
        ("{user:0{width}}", "007"),
        ("{rest[0][id]}", "9"),
        ("{more[user]}-{extra}", "8-x"),
    ],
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
    with pytest.raises(InvalidArgument, match="pass 'user' by keyword"):
        key_of(unclear, "{user}", ("acme", 7), {})


def test_a_default_that_a_decorator_replaces_is_refused():
    @wraps(plain)
    def assigning(*args, language=None):
        language = language or "de"
        return plain(*args, language=language)

    @wraps(plain)
    def updating(*args, **kwargs):
        kwargs.update(language="de")
        return plain(*args, **kwargs)

    for function in (assigning, updating):
        with pytest.raises(InvalidArgument, match="no argument 'language'"):
            key_of(function, "{language}", (7,), {})
    assert key_of(assigning, "{language}", (7,), {"language": "fr"}) == "fr"


def test_a_helper_behind_a_library_may_supply_an_argument():
    def in_session(function, *args):
        return function("session", *args)

    adapted = sync_to_async(in_session)
    for wrapper in (
        lambda *args: asyncio.to_thread(in_session, session_first, *args),
        lambda *args: adapted(session_first, *args),
    ):
        with pytest.raises(InvalidArgument, match="pass 'user' by keyword"):
            key_of(wraps(session_first)(wrapper), "{user}", (7, "welcome"), {})
