"""A deploy changes a task's parameters or classes: what its worker does, and that the check has said so."""

import enum
import inspect
import json
import random
import re
from dataclasses import make_dataclass
from functools import partial, wraps
from types import MethodType

import jobs_world as world
import pytest
from jobs_world import working
from support.waiting import until

import raftq
from raftq.jobs import JobFailed, current
from raftq.jobs.calls.flows.plan import decode_plan

cluster, client, prefix = world.cluster, world.client, world.prefix
create, jobs = world.create, world.jobs

AT_ONCE = {"unknown_task_timeout": 0, "queue_options": {"delivery_limit": 1}}
"""With these options, a job that would wait for another worker is dead instead."""
KEYS = {"encryption_keys": {"*": b"k" * 32}, "queue_options": {"encrypted": True}}


@pytest.fixture(autouse=True)
def quick_discovery(monkeypatch):
    monkeypatch.setattr("raftq.jobs.flows.consumer._POLL_SECONDS", 0.05)


def taking(signature, note=lambda _: None):
    return eval(f"lambda {signature}: note(locals())", {"note": note})


def with_session(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        return function("session", *args, **kwargs)

    return wrapper


def findings(jobs, kind="problem"):
    return [each for each in jobs.check().findings if each.kind == kind]


def texts(jobs, kind="problem"):
    return "\n".join(each.text for each in findings(jobs, kind))


@pytest.mark.parametrize(
    ("old", "new", "runs"),
    [
        ("order, cents=0", "order, fee=0, cents=0", False),
        ("user, notify=0, purge=0", "user, purge=0", False),
        ("user, notify=0, *, purge=0", "user, purge=0", False),
        ("user, notify=0, /, purge=0", "user, purge=0, /", False),
        ("user, notify=0", "user, *rest, notify=0", False),
        ("user, notify, *rest", "user, *rest", False),
        ("user, *rest", "user, purge=0, *rest", False),
        ("user, account", "user, tenant=0, account=0", False),
        ("user, notify=0, purge=0", "user, tell=0, purge=0", True),
        ("user, notify=0, purge=0", "user, notify=0", True),
        ("user, notify", "user, notify, purge=0", True),
        ("user, notify", "*args, **kwargs", True),
        ("user, *rest", "user, notify", True),
        ("user, *rest", "user, *more", True),
    ],
)
def test_a_job_waits_unless_its_argument_keeps_its_parameter(create, old, new, runs):
    job = create().task(name="task")(taking(old)).enqueue("ada", True)
    jobs = create()
    jobs.task(name="task")(taking(new))
    assert len(findings(jobs)) == (not runs)
    with working(jobs):
        until(lambda: job.status().state == "acked" or "would reach" in job.status().error)
    assert (job.status().state == "acked") == runs


def random_signature(draw):
    words = draw.sample("abcd", draw.randrange(1, 5))
    required = draw.randrange(len(words) + 1)
    words[required:] = [f"{name}=0" for name in words[required:]]
    marker = draw.choice(["", "", "/", "*", "*rest"])
    if marker:
        words.insert(draw.randrange(len(words)) + (marker != "*"), marker)
    return ", ".join(words)


def random_function(draw, signature, note):
    """Return a function that takes these parameters after one that a decorator, an object or a partial gives."""
    bind = draw.choice([None, None, with_session, "method", "partial"])
    if bind is None:
        return taking(signature, note)
    function = taking(f"session, {signature}", note)
    if bind == "method":
        return MethodType(function, "session")
    return partial(function, "session") if bind == "partial" else bind(function)


def parameters_by_value(signature, args, kwargs):
    """Ask Python which parameter gets each value. Raises: TypeError."""
    bound = inspect.signature(taking(signature)).bind(*args, **kwargs).arguments
    rest = bound.pop("rest", ())
    return {value: name for name, value in bound.items()} | dict.fromkeys(rest, "rest")


@pytest.mark.parametrize("seed", range(2))
def test_the_check_and_the_worker_agree_on_random_deploys(create, seed):
    draw = random.Random(seed)
    sender, jobs = create(**AT_ONCE), create(**AT_ONCE)
    ran, expected, sent = set(), set(), []
    with sender.batch() as batch:
        while len(sent) < 150:
            name, old, new = f"task{len(sent)}", random_signature(draw), random_signature(draw)
            args = range(1, draw.randrange(1, 5))
            kwargs = dict.fromkeys(draw.sample("abcd", draw.randrange(2)), 9)
            try:
                meant = parameters_by_value(old, args, kwargs)
            except TypeError:
                continue
            is_remote = draw.random() < 0.15
            function = random_function(draw, old, print)
            task = sender.remote(name) if is_remote else sender.task(name=name)(function)
            batch.add(task, *args, **kwargs)
            sent.append(name)
            jobs.task(name=name)(random_function(draw, new, lambda _, name=name: ran.add(name)))
            try:
                reached = parameters_by_value(new, args, kwargs)
            except TypeError:
                continue
            in_both = set(re.findall("[a-z]+", old)) & set(re.findall("[a-z]+", new))
            changes = [{meant[each], reached[each]} for each in args if meant[each] != reached[each]]
            if is_remote or not any(in_both & names for names in changes):
                expected.add(name)
    refused = set(re.findall(r"of (task\d+)", texts(jobs)))
    jobs.worker(burst=True).run()
    assert ran == expected
    assert refused == set(sent) - ran
    assert 20 < len(ran) < 130


def clean(jobs, signature="user, notify=0, purge=0", note=lambda _: None, **options):
    return jobs.task(name="clean", **options)(taking(signature, note))


def test_a_member_of_a_flow_is_judged_alike_in_its_plan_and_in_its_queue(create):
    old = create(**AT_ONCE)
    with old.flow() as flow:
        flow.add(clean(old), "ada", True)
    jobs = create(**AT_ONCE)
    clean(jobs, "user, purge=0")
    assert "'notify' would reach the parameter 'purge'" in texts(jobs)
    with working(jobs), pytest.raises(JobFailed, match="'notify' would reach"):
        flow.job.result(60)


def test_an_on_failure_with_the_same_change_does_not_run_either(create):
    clean(create(**AT_ONCE)).enqueue("ada", True)
    jobs, ran = create(**AT_ONCE), []
    undo = jobs.task(name="undo")(taking("user, purge=0", ran.append))
    clean(jobs, "user, purge=0", ran.append, on_failure=undo)
    worker = jobs.worker(burst=True)
    worker.run()
    assert (ran, worker.stats.failed) == ([], 2)


@pytest.mark.parametrize("is_forwarded", [False, True])
def test_a_dead_job_is_a_note_and_does_not_run_after_a_retry(create, client, prefix, is_forwarded):
    options = {"dead_letter_queue": f"{prefix}dead"} if is_forwarded else {}
    old = create(queue_options=options)
    clean(old, note=lambda _: int("x"), reject_on=ValueError).enqueue("ada", True)
    old.worker(burst=True).run()
    if is_forwarded:
        until(lambda: client.describe_queue(f"{prefix}dead").depth)
        client.send(f"{prefix}dead", b'{"task":"of.another.queue"}')
    assert old.check().findings == []
    jobs, ran = create(queue_options=options, unknown_task_timeout=0), []
    clean(jobs, "user, purge=0", ran.append, delivery_limit=1)
    [note] = jobs.check().findings
    assert (note.kind, note.name) == ("note", "arguments")
    assert "1 dead job of clean" in note.text
    if not is_forwarded:
        client.redrive(f"{prefix}default")
        assert len(findings(jobs)) == 1
        worker = jobs.worker(burst=True)
        worker.run()
        assert (ran, worker.stats.failed) == ([], 1)


@pytest.mark.parametrize("keys", [{}, KEYS])
def test_a_unique_job_that_would_wait_absorbs_no_call(create, cluster, prefix, keys):
    def enqueue(signature, user):
        return clean(create(**keys), signature, unique="{user}").enqueue(user, True).id

    old = "user, notify=0, purge=0"
    assert enqueue(old, "ada") == enqueue(old, "ada") != enqueue("user, purge=0", "ada")
    assert enqueue(old, "bob") == enqueue("user, tell=0, purge=0", "bob")
    assert enqueue("user, *rest, purge=0", "cy") != enqueue("user, purge=0", "cy")
    assert enqueue("user, *rest", "di") == enqueue("user, *more", "di")
    assert enqueue("user, *rest", "ed") != enqueue("user, purge=0, *rest", "ed")
    many = ", ".join(f"option_{number}=0" for number in range(200))
    assert enqueue(f"user, notify, {many}", "flo") == enqueue(f"user, tell, {many}", "flo")
    if keys:
        with cluster.client(encryption_keys=keys["encryption_keys"]) as reader:
            tokens = list(reader.reader(f"{prefix}raftq-results", partition=0, start=0, follow=False))
        assert "purge" not in str(tokens[0].headers)


class Speed(enum.IntEnum):
    SLOW = 1


def test_a_moved_parameter_does_not_undo_a_dedup_id_with_an_enum(create):
    def old(order, note, speed: Speed = Speed.SLOW): ...
    def new(order, fee=0, note="", speed: Speed = Speed.SLOW): ...

    options = {"name": "ship", "dedup_id": "{order}-{speed}"}
    first = create().task(**options)(old).enqueue(7, "fragile")
    again = create().task(**options)(new).enqueue(7, note="fragile", speed=Speed.SLOW)
    assert again.id.split(":")[:3] == first.id.split(":")[:3]


def test_the_list_of_parameters_goes_first_when_a_call_is_near_its_limit(create, client, prefix):
    task = clean(create(queue_options={"max_message_bytes": 1_024}))
    fields = []
    for size in range(800, 1_024, 5):
        try:
            task.enqueue("x" * size, True)
        except raftq.MessageTooLarge:
            break
        [message] = client.receive(f"{prefix}default")
        message.ack()
        fields.append(list(json.loads(message.body))[-1])
    assert list(dict.fromkeys(fields)) == ["other_parameters", "argument_names", "run_after"]
    assert len(message.body) > 1_024 - 5


def test_a_flow_that_fits_only_without_the_lists_is_stored_without_them(create, client, prefix):
    client.create_queue(f"{prefix}raftq-flows", max_message_bytes=8_192, dedup_window="1d")
    jobs = create()
    task = clean(jobs, f"user, {'long' * 100}=0")
    for count, has_lists in (2, True), (20, False):
        with jobs.flow() as flow:
            for _ in range(count):
                flow.add(task, "ada")
        [message] = client.receive(f"{prefix}raftq-flows")
        message.ack()
        assert bool(decode_plan(message.body).calls[0].other_parameters) == has_lists


def quoting(jobs, field):
    """Declare a task that returns a class with this field, and one that reads it in a flow's next step."""
    quote_class = make_dataclass("Quote", [(field, str)])

    @jobs.task(name="quote", keep_result=True)
    def quote() -> quote_class:
        return quote_class("secret")

    @jobs.task(name="bill", queue="bills", delivery_limit=1)
    def bill() -> None:
        current().previous[0].result()

    return quote, bill


@pytest.mark.parametrize("keys", [{}, KEYS])
def test_a_result_that_the_next_step_could_not_read_is_a_problem(create, client, prefix, keys):
    old = create(**keys)
    quote, bill = quoting(old, "cents")
    with old.flow() as flow:
        flow.add(quote)
        flow.then(bill)
    with working(old, "default"):
        until(lambda: client.describe_queue(f"{prefix}bills").depth)
    assert old.check().findings == []
    jobs = create(**keys)
    quoting(jobs, "total")
    [problem] = findings(jobs)
    assert problem.name == "result"
    assert f"1 result of quote, such as the flow {flow.job.id}" in problem.text
    assert not keys or not re.search("cents|total|secret", problem.text + texts(jobs, "note"))
    assert not jobs.check("default").problems
    with working(jobs), pytest.raises(JobFailed, match="does not fit this version"):
        flow.job.result(60)


def test_any_other_unreadable_result_is_a_note(create):
    old = create()
    quote, bill = quoting(old, "cents")
    job = quote.enqueue()
    with old.flow() as flow:
        flow.add(quote)
        flow.then(bill)
        flow.then(bill.using(delay="1d"))
    with working(old):
        until(lambda: flow.job.progress().done == 2)
    jobs = create()
    quoting(jobs, "total")
    [note] = jobs.check().findings
    assert (note.kind, note.name) == ("note", "result")
    assert "2 results of quote" in note.text
    with pytest.raises(JobFailed, match="does not fit this version"):
        jobs.get(job.id).result(60)


def test_a_dead_letter_queue_without_the_default_subscription_fails_no_check(create, client, prefix):
    jobs = create(queue_options={"dead_letter_queue": f"{prefix}dead"})
    clean(jobs).enqueue("ada")
    client.subscribe(f"{prefix}dead", "alerts")
    client.unsubscribe(f"{prefix}dead", "default", force=True)
    client.send(f"{prefix}dead", b"letter")
    assert not jobs.check().problems
