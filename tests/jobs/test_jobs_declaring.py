"""What is refused before a cluster is needed, and the testing mode."""

import asyncio
import enum
import functools
import pickle
import threading
from datetime import UTC, datetime

import pytest
from starlette.background import BackgroundTask

import raftq
from raftq.jobs import InvalidCall, JobFailed, JobNotFound, Jobs, Retry, current
from raftq.jobs.calls.format import scoped_dedup_id


@pytest.fixture
def jobs(monkeypatch):
    monkeypatch.delenv("RAFTQ_URL", raising=False)
    return Jobs()


def add(a: int, b: int = 1) -> int:
    """Adds."""
    return a + b


def ticks():
    pass


def generates():
    yield


class Color(enum.StrEnum):
    RED = "red"


def test_a_task_stays_a_function(jobs):
    task = jobs.task(add)
    assert (task(2, b=3), task.name, task.__doc__) == (5, f"{__name__}.add", "Adds.")

    @jobs.task
    async def doubled(self):
        return 2 * self

    assert asyncio.run(doubled(self=4)) == 8
    with pytest.raises(raftq.InvalidArgument, match="RAFTQ_URL"):
        doubled.enqueue(self=4)


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"queue": "a b"}, "not a queue name"),
        ({"queue": "raftq-results"}, "log of results"),
        ({"name": "a\nb"}, "printable"),
        ({"priority": 101}, "priority is -100 to 100"),
        ({"priority": True}, "priority"),
        ({"key": "{c}"}, "no argument"),
        ({"delivery_limit": 0}, "delivery_limit"),
        ({"backoff": "soon"}, "backoff"),
        ({"reject_on": (ValueError(),)}, "classes"),
        ({"soft_time_limit": 5, "max_handling_time": 5}, "clean up"),
        ({"every": "1m"}, "passes no arguments"),
    ],
)
def test_a_bad_option_is_refused_where_it_is_declared(jobs, options, text):
    with pytest.raises(raftq.RaftqError, match=text):
        jobs.task(**options)(add)


@pytest.mark.parametrize("options", [{"cron": "61 * * * *"}, {"cron": "* * * * *", "every": 1}, {"timezone": "UTC"}])
def test_a_bad_schedule_is_refused(jobs, options):
    with pytest.raises(raftq.InvalidArgument, match="cron"):
        jobs.task(**options)(ticks)


@pytest.mark.parametrize(
    "options",
    [
        {"ulr": "x"},
        {"dead_letter_queue": "x"},
        {"queues": ["mail"]},
        {"queues": {"mail": {"retries": 1}}},
        {"results_ttl": 0},
        {"results_options": {"size": 1}},
        {"results_options": {"keep_last": 1}},
        {"queue_prefix": "x" * 70},
    ],
)
def test_bad_settings_are_refused(options):
    with pytest.raises((raftq.InvalidArgument, raftq.InvalidQueueName)):
        Jobs(**options)


def test_a_key_under_the_short_name_is_refused():
    jobs = Jobs(queue_prefix="shop.", encryption_keys={"mail": bytes(32)})
    jobs.task(add)
    with pytest.raises(raftq.InvalidArgument, match=r"write 'shop\.mail'"):
        jobs.task(queue="mail")(ticks)
    with pytest.raises(raftq.InvalidArgument, match=r"write 'shop\.default'"):
        jobs.configure(encryption_keys={"default": bytes(32)})


@Jobs().task
async def append_to(items):
    items.append("ran")


def test_frameworks_can_await_and_pickle_a_task():
    items = []
    asyncio.run(BackgroundTask(append_to, items)())
    assert items == ["ran"]
    assert pickle.loads(pickle.dumps(append_to)) is append_to


def test_a_task_needs_a_name_that_a_worker_finds(jobs):
    in_main = {"__name__": "__main__"}
    exec("def job(): ...", in_main)
    for function in (in_main["job"], lambda: None, functools.partial(add, 1)):
        with pytest.raises(raftq.InvalidArgument, match="name="):
            jobs.task(function)
    assert jobs.task(name="job")(in_main["job"]).name == "job"
    with pytest.raises(raftq.InvalidArgument, match="keyword"):
        jobs.task("mail")
    with pytest.raises(raftq.InvalidArgument, match="generator"):
        jobs.task(generates)


def test_a_name_is_taken_once_unless_its_module_is_imported_again(jobs):
    def make(number):
        def job():
            return number

        return jobs.task(job)

    make(1)
    with pytest.raises(raftq.InvalidArgument, match="another task"):
        make(2)
    for value in (1, 2):
        module = {"__name__": "shop"}
        exec(compile(f"def job(): return {value}", "shop.py", "exec"), module)
        task = jobs.task(keep_result=True)(module["job"])
    with pytest.raises(raftq.InvalidArgument, match="another task"):
        jobs.task(name="shop.job")(ticks)
    with jobs.testing() as recorded:
        job = task.enqueue()
        recorded.drain()
    assert job.result() == 2


def cycle():
    items = []
    items.append(items)
    return items


@pytest.mark.parametrize(
    "args",
    [(), (1, 2, 3), (b"x",), (datetime.now(UTC),), ([{1: 2}],), ({1},), (cycle(),), (10**5000,)],
    ids=["missing", "surplus", "bytes", "time", "key", "set", "cycle", "huge"],
)
def test_a_call_that_would_not_arrive_as_it_is_is_refused(jobs, args):
    with jobs.testing() as recorded, pytest.raises(InvalidCall, match="add") as refused:
        jobs.task(add).enqueue(*args)
    assert isinstance(refused.value, TypeError)
    assert recorded.calls == []


@pytest.mark.parametrize(
    "options",
    [
        {"delay": -1},
        {"delay": 1, "deliver_at": 1},
        {"deliver_at": datetime(2030, 1, 1)},  # noqa: DTZ001
        {"priority": 1.5},
        {"key": 1.5},
        {"key": "x" * 100_000},
    ],
)
def test_using_refuses_a_bad_option(jobs, options):
    with pytest.raises(raftq.InvalidArgument):
        jobs.task(add).using(**options)


@pytest.mark.parametrize("options", [{"federation": True}, {"subscription": "other"}, {"processes": 1}])
def test_a_worker_that_could_not_work_is_refused(options):
    with pytest.raises(raftq.InvalidArgument, match=r"federation|subscription|top level"):
        Jobs("raftq://127.0.0.1:1").worker(**options)


def test_a_worker_refuses_a_queue_with_its_prefix():
    jobs = Jobs(queue_prefix="shop.")
    jobs.task(add)
    with pytest.raises(raftq.InvalidArgument, match="without its prefix"):
        jobs.worker("shop.default")


def test_drain_follows_delays_and_can_take_one_queue(jobs):
    seen = []
    note = jobs.task(name="note")(lambda word: seen.append(word))  # noqa: PLW0108
    with jobs.testing() as recorded:
        other = jobs.task(queue="other")(ticks).enqueue()
        for delay in "1h", "1s":
            note.using(delay=delay).enqueue(delay)
        recorded.drain(queue="default")
    assert (seen, other.status().state) == (["1s", "1h"], "ready")


def test_dedup_ids_are_those_of_release_0_5_0():
    scoped = scoped_dedup_id(b"17", queue_name="mail", task_name="shop.send")
    assert scoped == "5bca86eb0c9c0bffa7e2214b5c6b11a9"


def test_a_space_in_a_name_shares_no_dedup_id_with_another_task():
    short = scoped_dedup_id(b"mail 17", queue_name="mail", task_name="send")
    assert short != scoped_dedup_id(b"17", queue_name="mail", task_name="send mail")


def test_testing_records_calls_and_runs_them_on_demand(jobs):
    order = []

    @jobs.task(keep_result=True, key="color-{color}", queue="paint")
    async def paint(color, coats=(1,)):
        order.append(color)
        if color == "red":
            await paint.aenqueue("primer")
        return current().id, coats

    with jobs.testing() as recorded:
        late = paint.using(delay="1h", priority=90).enqueue("late")
        red = paint.enqueue(Color.RED, coats=(1, 2))
        thread = threading.Thread(target=paint.using(priority=5, key=7).enqueue, args=["blue"])
        thread.start()
        thread.join()
        cancelled = paint.enqueue("never")
        assert [(each.args, each.kwargs, each.key, each.delay) for each in recorded.calls[:3]] == [
            (["late"], {}, b"color-late", 3600),
            (["red"], {"coats": [1, 2]}, b"color-red", None),
            (["blue"], {}, b"7", None),
        ]
        assert (order, late.status().state, red.status().state) == ([], "delayed", "ready")
        with pytest.raises(raftq.Timeout, match="drain"):
            red.result()
        assert cancelled.cancel()
        assert recorded.drain(delayed=False) == 3
        assert recorded.drain() == 1
        assert order == ["blue", "red", "primer", "late"]
        assert jobs.get(red.id).result() == [red.id, [1, 2]]
        assert not red.cancel()
        with pytest.raises(JobFailed, match="cancelled"):
            cancelled.result()
        with pytest.raises(JobNotFound):
            jobs.get(f"{red.id}0")
    with pytest.raises(raftq.InvalidArgument, match="RAFTQ_URL"):
        paint.enqueue("real")


def test_testing_keeps_the_order_of_a_key(jobs):
    seen = []

    @jobs.task(key="account")
    def book(step):
        if step == 1 and current().attempt == 1:
            raise Retry(0)
        seen.append(step)

    with jobs.testing() as recorded:
        book.using(delay=60).enqueue(0)
        for step in 1, 2, 3:
            book.using(priority=30 * step).enqueue(step)
        assert recorded.drain(delayed=False) == 0
        recorded.drain()
    assert seen == [0, 1, 2, 3]


def test_a_failure_fails_the_test_and_a_retry_does_not(jobs):
    @jobs.task(delivery_limit=3, dedup_id="{successful_attempt}")
    def flaky(successful_attempt):
        if not successful_attempt:
            raise OSError("broken")
        if current().attempt < successful_attempt:
            raise Retry("1h")

    with jobs.testing() as recorded:
        broken, slow, too_slow = map(flaky.enqueue, (0, 3, 4))
        assert flaky.enqueue(3).id == slow.id
        with pytest.raises(OSError, match="broken"):
            recorded.drain()
        with pytest.raises(Retry):
            recorded.drain()
    assert slow.result() is None
    assert too_slow.status().state == "dead"
    with pytest.raises(JobFailed, match="OSError: broken"):
        broken.result()


def test_testing_keeps_the_limits_of_a_cluster(jobs):
    task = jobs.task(add)

    @jobs.task
    def again():
        again.using(delay=60).enqueue()

    with jobs.testing() as recorded:
        with pytest.raises(raftq.MessageTooLarge):
            task.enqueue("x" * 2_000_000)
        job = task.enqueue(1)
        again.enqueue()
        with pytest.raises(raftq.InvalidArgument, match="delayed=False"):
            recorded.drain()
    with pytest.raises(JobNotFound, match="keep_result=True"):
        job.result()


def test_an_async_test_chooses_the_loop_of_its_tasks(jobs):
    @jobs.task(keep_result=True)
    async def loop_id():
        return id(asyncio.get_running_loop())

    async def test():
        with jobs.testing() as recorded:
            here = await loop_id.aenqueue()
            await recorded.adrain()
            elsewhere = await loop_id.aenqueue()
            recorded.drain()
            assert await here.aresult() == await loop_id() != await elsewhere.aresult()

    asyncio.run(test())
    with pytest.raises(raftq.InvalidArgument, match="no job is running"):
        current()
