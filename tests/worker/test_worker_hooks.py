"""Middleware, `on_start` and `on_stop` in a worker without processes."""

import asyncio
import sys
import threading
from contextlib import asynccontextmanager, contextmanager, nullcontext, suppress

import pytest

import raftq
from raftq.worker.dispatch import DispatchedJob
from raftq.worker.handlers import HandlerRunner
from raftq.worker.hooks import Hooks


class FakeMessage(str):
    __slots__ = ()
    queue, partition, offset, failures = "jobs", 0, 0, 0


def outcome(handler, *middleware, time_limit=None):
    async def scenario():
        runner = HandlerRunner(handler, 1, Hooks(middleware))
        try:
            return await runner.start(DispatchedJob(FakeMessage("message"), time_limit, bool))
        finally:
            await runner.close(0)

    return asyncio.run(scenario())


def place():
    with suppress(RuntimeError):
        return asyncio.current_task()
    return threading.current_thread()


def as_async(function):
    async def call(*arguments):
        function(*arguments)

    return call


def as_async_middleware(middleware):
    @asynccontextmanager
    async def call(message):
        with middleware(message):
            yield

    return call


def same(function):
    return function


def swallowing(name, events):
    @contextmanager
    def middleware(message):
        events.append((f"{name} gets {message}", place()))
        try:
            yield
        except Exception as error:
            events.append((f"{name} sees {type(error).__name__}", place()))

    return middleware


kinds = pytest.mark.parametrize(
    ("handling", "wrapping"), [(same, same), (as_async, same), (as_async, as_async_middleware)]
)


@kinds
def test_middleware_nests_where_the_handler_runs_and_cannot_hide_a_failure(handling, wrapping):
    events = []

    def handle(_message):
        events.append(("handler", place()))
        raise ValueError("bad")

    layers = [wrapping(swallowing(name, events)) for name in "ab"]
    assert outcome(handling(handle), *layers) == "ValueError: bad"
    texts, places = zip(*events, strict=True)
    assert texts == (
        "a gets message", "b gets message", "handler", "b sees ValueError", "a sees ValueError",
    )  # fmt: skip
    assert len(set(places)) == 1


@kinds
@pytest.mark.parametrize("failing", ["enter", "exit", None])
def test_a_middleware_that_raises_fails_the_message(handling, wrapping, failing, caplog):
    @contextmanager
    def transaction(_message):
        if failing == "enter":
            raise OSError("enter")
        yield
        if failing == "exit":
            raise OSError("exit")

    handled = []
    reason = outcome(handling(handled.append), swallowing("a", []), wrapping(transaction))
    assert reason == (failing and f"OSError: {failing}")
    assert (len(handled), "OSError" in caplog.text) == (failing != "enter", bool(failing))


def test_a_middleware_that_returns_the_wrong_thing_fails_the_message():
    assert "returned NoneType, not a context manager" in outcome(pytest.fail, lambda _: None)
    hidden = as_async_middleware(nullcontext)
    assert "needs a handler that is an `async def`" in outcome(pytest.fail, lambda _: hidden(0))


@pytest.mark.parametrize("hanging", ["handler", "middleware"])
def test_middleware_sees_the_time_limit_and_is_subject_to_it(hanging):
    @asynccontextmanager
    async def acquire(_message):
        await asyncio.sleep(600 * (hanging == "middleware"))
        yield

    async def handle(_message):
        await asyncio.sleep(600)

    events = []
    reason = outcome(handle, swallowing("a", events), acquire, time_limit=0.01)
    assert reason == "TimeoutError: handled for more than 0.01 s"
    assert events[-1][0] == "a sees TimeoutError"


@pytest.mark.parametrize("kind", [same, as_async])
def test_on_start_and_on_stop_surround_the_handlers(cluster, client, kind, caplog):
    client.create_queue("jobs")
    client.send("jobs", b"x")
    events = []

    def handle(_message):
        events.append("handler")
        worker.stop()

    def stop():
        events.append(place())
        sys.exit("cannot close")

    hooks = {"on_start": kind(lambda: events.append(place())), "on_stop": kind(stop)}
    worker = raftq.Worker(kind(handle), "jobs", url=cluster.url, **hooks)
    asyncio.run(worker.serve())
    assert events == [events[0], "handler", events[0]]
    assert "on_stop failed" in caplog.text
    assert client.describe_queue("jobs").depth == 0


@pytest.mark.parametrize("start", [lambda: next(iter(())), as_async(sys.exit)])
def test_a_worker_whose_on_start_fails_takes_no_message(cluster, client, start):
    client.create_queue("jobs")
    client.send("jobs", b"x")
    calls = []
    worker = raftq.Worker(calls.append, "jobs", url=cluster.url, on_start=start, on_stop=lambda: calls.append(0))
    with pytest.raises(raftq.InvalidArgument, match="on_start failed: S"):
        asyncio.run(worker.serve())
    assert (calls, client.receive("jobs", wait=10)[0].delivery_count) == ([], 1)


def test_on_stop_follows_abandoned_handlers_and_is_not_awaited_for_ever(caplog):
    events = []

    @asynccontextmanager
    async def connection(_message):
        try:
            yield
        finally:
            await asyncio.sleep(0)
            events.append("released")

    async def stop():
        events.append("closing")
        await asyncio.sleep(600)

    async def scenario():
        async def handle(_message):
            running.set()
            await asyncio.sleep(600)

        running, runner = asyncio.Event(), HandlerRunner(handle, 1, Hooks([connection], None, stop))
        await runner.run_on_start()
        runner.start(DispatchedJob(FakeMessage("message"), None, bool))
        await running.wait()
        await runner.close(0.3)

    asyncio.run(scenario())
    assert events == ["released", "closing"]
    assert "without waiting for on_start or on_stop" in caplog.text


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"middleware": nullcontext}, "middleware is a list"),
        ({"middleware": ["tasks:report"]}, "a middleware is a function, not str"),
        ({"middleware": [lambda: None]}, "takes one argument"),
        ({"middleware": [lambda _: (yield)]}, "contextlib.contextmanager"),
        ({"middleware": [as_async_middleware(nullcontext)]}, "needs a handler that is an `async"),
        ({"on_start": lambda _: None}, "on_start takes no arguments"),
        ({"on_start": contextmanager(lambda: (yield))}, "cannot be a context manager"),
        ({"on_stop": lambda: None, "processes": 1}, "a hook must be defined at the top level"),
    ],
)
def test_a_hook_that_cannot_work_is_refused(options, error):
    with pytest.raises(raftq.InvalidArgument, match=error):
        raftq.Worker(print, "jobs", **options)


def test_an_on_start_that_hangs_is_reported(monkeypatch, caplog):
    monkeypatch.setattr("raftq.worker.hooks._SLOW_START_SECONDS", 0.01)

    async def start():
        while "on_start has not returned" not in caplog.text:  # noqa: ASYNC110
            await asyncio.sleep(0.01)

    async def scenario():
        runner = HandlerRunner(print, 1, Hooks(on_start=start))
        await asyncio.wait_for(runner.run_on_start(), 30)
        await runner.close(30)

    asyncio.run(scenario())
