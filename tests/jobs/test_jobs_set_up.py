"""An application's middleware and hooks, and where its async tasks run."""

import asyncio
import threading
from contextlib import asynccontextmanager, contextmanager, nullcontext
from contextvars import ContextVar

import jobs_world as world
import pytest
from support.waiting import until

import raftq
from raftq.errors import Timeout
from raftq.jobs import JobFailed, Jobs, Retry, current

cluster, prefix, create, jobs = world.cluster, world.prefix, world.create, world.jobs

path = ContextVar("path", default="")


def plain(name, events):
    @contextmanager
    def middleware(message):
        assert current().id.startswith(message.queue), repr(message)
        token = path.set(path.get() + name)
        try:
            yield
        except Exception as error:
            events.append((path.get(), type(error)))
        finally:
            path.reset(token)

    return middleware


def awaiting(name, events):
    @asynccontextmanager
    async def middleware(message):
        task = asyncio.current_task()
        with plain(name, events)(message):
            await asyncio.sleep(0)
            yield
        assert asyncio.current_task() is task

    return middleware


def declare(jobs, function, *, is_async, **options):
    async def call(*arguments):
        await asyncio.sleep(0)
        return function(*arguments)

    return jobs.task(name="task", keep_result=True, **options)(call if is_async else function)


async def drain_inside_a_loop(recorded):
    recorded.drain()


DRAINS = {
    "drain": lambda recorded: recorded.drain(),
    "adrain": lambda recorded: asyncio.run(recorded.adrain()),
    "nested": lambda recorded: asyncio.run(drain_inside_a_loop(recorded)),
}
both_tasks = pytest.mark.parametrize("is_async", [False, True])


@both_tasks
@pytest.mark.parametrize("mode", ["worker", *DRAINS])
@pytest.mark.parametrize("kinds", [(plain, awaiting) * 2, (awaiting, plain) * 2, (awaiting,) * 4])
def test_middleware_nests_and_passes_its_variables_on(create, kinds, mode, is_async):
    events = []
    jobs = create(middleware=[kind(name, events) for kind, name in zip(kinds, "abcd", strict=True)])

    def read():
        if current().attempt == 1:
            raise Retry(0)
        return path.get()

    task = declare(jobs, read, is_async=is_async)
    if mode == "worker":
        with world.working(jobs):
            assert task.enqueue().result(60) == "abcd"
    else:
        with jobs.testing() as recorded:
            job = task.enqueue()
            DRAINS[mode](recorded)
            assert job.result() == "abcd"
    assert events == [("abcd", Retry), ("abc", Retry), ("ab", Retry), ("a", Retry)]


def test_the_applications_set_up_surrounds_the_workers(create):
    events = []

    async def note_loop():
        events.append(asyncio.get_running_loop())
        return path.get()

    jobs = create(middleware=[plain("a", [])], on_start=note_loop, on_stop=note_loop)
    task = jobs.task(name="task", keep_result=True)(note_loop)
    hooks = {"on_start": lambda: events.append("start"), "on_stop": lambda: events.append("stop")}
    with world.working(jobs, middleware=[awaiting("w", [])], **hooks):
        assert task.enqueue().result(60) == "aw"
    loop = events[0]
    assert events == [loop, "start", loop, "stop", loop]


def test_the_application_stops_if_the_workers_on_start_fails(create):
    events = []
    jobs = create(on_stop=lambda: events.append("application"))
    worker = jobs.worker(on_start=lambda: 1 / 0, on_stop=lambda: events.append("worker"))
    with pytest.raises(raftq.InvalidArgument, match="on_start failed: ZeroDivisionError"):
        asyncio.run(worker.serve())
    assert events == ["application"]


@pytest.mark.parametrize("options", [{"middleware": print}, {"middleware": [asyncio.sleep]}, {"on_stop": len}])
def test_set_up_that_cannot_work_is_refused_at_once(options):
    with pytest.raises(raftq.InvalidArgument, match=next(iter(options))):
        Jobs(**options)


@both_tasks
def test_a_failed_commit_fails_the_job(create, is_async):
    @asynccontextmanager
    async def transaction(_message):
        yield
        raise OSError("cannot commit")

    jobs = create(middleware=[transaction])
    task = declare(jobs, lambda: 1, is_async=is_async, delivery_limit=1)
    with world.working(jobs), pytest.raises(JobFailed, match="cannot commit"):
        task.enqueue().result(60)


@pytest.mark.parametrize("kind", [plain, awaiting])
@pytest.mark.parametrize("limit", ["soft_time_limit", "max_handling_time", "middleware"])
def test_middleware_sees_each_kind_of_timeout(create, kind, limit):
    @asynccontextmanager
    async def deadline(_message):
        async with asyncio.timeout(0.2 if limit == "middleware" else None):
            yield

    events = []
    jobs = create(middleware=[kind("a", events), deadline])

    @jobs.task(name="task", delivery_limit=1, **({} if limit == "middleware" else {limit: 0.2}))
    async def hangs():
        await asyncio.sleep(600)

    with world.working(jobs), pytest.raises(JobFailed):
        hangs.enqueue().result(60)
    assert events == [("a", TimeoutError)]


def test_a_timeout_in_async_middleware_fails_a_plain_task_once_that_returns(create):
    expired = threading.Event()

    @asynccontextmanager
    async def deadline(_message):
        try:
            async with asyncio.timeout(0.05):
                yield
        finally:
            expired.set()

    jobs = create(middleware=[deadline])
    task = declare(jobs, lambda: expired.wait(60), is_async=False, delivery_limit=1)
    with world.working(jobs), pytest.raises(JobFailed, match="TimeoutError"):
        task.enqueue().result(60)


def test_an_abandoned_plain_task_leaves_its_async_middleware_before_on_stop(create):
    events, release = [], threading.Event()

    @asynccontextmanager
    async def connection(_message):
        try:
            yield
        finally:
            events.append("released")

    jobs = create(middleware=[connection], on_stop=lambda: events.append("closed"))

    @jobs.task(name="task")
    def hangs():
        events.append("running")
        release.wait(600)

    with world.working(jobs, shutdown_timeout=0):
        hangs.enqueue()
        until(lambda: events)
    release.set()
    assert events == ["running", "released", "closed"]


@pytest.mark.parametrize("middleware", [[], [awaiting("a", [])]])
def test_async_tasks_take_no_threads_and_keep_their_blocking_message(create, middleware):
    jobs, together = create(middleware=middleware), asyncio.Barrier(30)

    @jobs.task(name="task", keep_result=True)
    async def count_threads():
        await together.wait()
        current().message.extend(60)
        return threading.active_count()

    sent = [count_threads.enqueue() for _ in range(30)]
    before = threading.active_count()
    with world.working(jobs, concurrency=30):
        assert max(job.result(60) for job in sent) < before + 10


def test_plain_middleware_may_block_around_async_tasks(create):
    together = threading.Barrier(5)

    @contextmanager
    def gate(_message):
        together.wait(60)
        yield

    jobs = create(middleware=[gate])
    task = declare(jobs, lambda: 1, is_async=True)
    with world.working(jobs, concurrency=5):
        assert [job.result(60) for job in [task.enqueue() for _ in range(5)]] == [1] * 5


def test_an_async_task_leaves_a_call_that_does_not_fit_to_a_newer_worker(create):
    old, new = create(), create()

    @old.task(name="task")
    async def without_arguments():
        pass

    job = declare(new, lambda _: current().attempt, is_async=True).enqueue(1)
    with world.working(old):
        until(lambda: job.status().state == "delayed")
    with world.working(new):
        assert job.result(60) == 1


@pytest.mark.parametrize("mode", DRAINS)
def test_a_drain_has_one_loop(mode):
    jobs, loops = Jobs(), []
    task = declare(jobs, lambda: loops.append(asyncio.get_running_loop()), is_async=True)
    with jobs.testing() as recorded:
        task.enqueue()
        task.enqueue()
        DRAINS[mode](recorded)
    assert loops == [loops[0]] * 2
    assert loops[0].is_closed()


def test_middleware_can_nack_in_a_drain_and_a_plain_task_can_run_a_loop():
    @asynccontextmanager
    async def refuse(message):
        yield
        message.nack(reject=message.failures == 1, reason="refused")

    jobs = Jobs(middleware=[refuse])
    task = declare(jobs, lambda: asyncio.run(asyncio.sleep(0)), is_async=False)
    with jobs.testing() as recorded:
        job = task.enqueue()
        assert (recorded.drain(), job.status().state) == (2, "dead")


@both_tasks
def test_waiting_for_a_result_inside_a_task_warns_once(jobs, caplog, is_async):
    child = jobs.task(name="child")(lambda: None)

    def waits():
        child.enqueue().result(60)

    async def awaits():
        await (await child.aenqueue()).aresult(60)

    parent = jobs.task(name="parent")(awaits if is_async else waits)
    with world.working(jobs, concurrency=2):
        parent.enqueue().result(60)
        parent.enqueue().result(60)
    assert caplog.text.count("can stop the worker") == 1


@both_tasks
def test_an_endless_wait_for_a_later_job_of_the_same_key_is_refused(jobs, is_async):
    child = jobs.task(name="child", key="{account}")(lambda account: None)

    def waits(account):
        child.enqueue(account).result()

    async def awaits(account):
        await (await child.aenqueue(account)).aresult()

    parent = jobs.task(name="parent", key="{account}", delivery_limit=1)(awaits if is_async else waits)
    with world.working(jobs, concurrency=2), pytest.raises(JobFailed, match="would wait for ever"):
        parent.enqueue("ada").result(20)


def test_an_endless_wait_for_the_own_job_is_refused(jobs):
    task = jobs.task(name="own", delivery_limit=1)(lambda: jobs.get(current().id).result())
    with world.working(jobs), pytest.raises(JobFailed, match="would wait for ever"):
        task.enqueue().result(20)


@pytest.mark.parametrize("way_out", ["other key", "no key", "timeout", "early ack"])
def test_a_wait_that_can_end_is_not_refused(create, way_out):
    def version():
        jobs = create()
        child = jobs.task(name="child", key=None if way_out == "no key" else "{account}")(lambda account: None)

        @jobs.task(name="parent", key=None if way_out == "no key" else "{account}", delivery_limit=1, keep_result=True)
        def parent(account):
            job = child.enqueue("bob" if way_out == "other key" else account)
            if way_out == "early ack":
                current().message.ack()
            with pytest.raises(Timeout) if way_out == "timeout" else nullcontext():
                job.result(0.1 if way_out == "timeout" else None)
            ended.set()

        return jobs, parent

    ended = threading.Event()
    (first, parent), (second, _) = version(), version()
    with world.working(first), world.working(second):
        parent.enqueue("ada")
        assert ended.wait(30)


def test_a_plain_job_whose_thread_has_a_running_loop_waits_for_a_newer_worker(create):
    """That is so under gevent, and with Playwright's blocking API."""

    @contextmanager
    def running_loop(_message):
        with asyncio.Runner() as runner:
            asyncio._set_running_loop(runner.get_loop())
            try:
                yield
            finally:
                asyncio._set_running_loop(None)

    jobs = create(middleware=[running_loop])
    job = jobs.remote("newer", queue="default").enqueue()
    with world.working(jobs):
        status = until(job.status, holds=lambda status: status.state == "delayed")
    assert status.error.startswith("UnknownTask")


def test_a_task_that_cancels_itself_is_logged_with_its_traceback(jobs, caplog):
    @jobs.task(name="task", delivery_limit=1)
    async def gives_up():
        asyncio.current_task().cancel()
        await asyncio.sleep(600)

    with world.working(jobs), pytest.raises(JobFailed):
        gives_up.enqueue().result(60)
    assert "in gives_up" in caplog.text


@both_tasks
def test_concurrent_jobs_inherit_no_context_variables(jobs, is_async):
    job = declare(jobs, lambda: path.get(), is_async=is_async).enqueue()  # noqa: PLW0108
    token = path.set("main")
    try:
        jobs.worker(burst=True, concurrency=2).run()
    finally:
        path.reset(token)
    assert job.result(60) == ""


def test_a_workers_middleware_with_both_forms_runs_as_a_plain_one(jobs):
    class Both(nullcontext):
        def __enter__(self):
            path.set("plain")

    task = declare(jobs, path.get, is_async=True)
    with world.working(jobs, middleware=[Both]):
        assert task.enqueue().result(60) == "plain"
