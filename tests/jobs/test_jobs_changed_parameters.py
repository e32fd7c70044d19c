"""A deploy changes a task's parameters or classes: what its worker does, and that the check has said so."""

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
from raftq.jobs.calls.format import decode, encode_short
from raftq.jobs.core.call_verdicts import judge_call

cluster, client, prefix = world.cluster, world.client, world.prefix
create, jobs = world.create, world.jobs

AT_ONCE = {"unknown_task_timeout": 0, "queue_options": {"delivery_limit": 1}}
"""With these options, a job that would wait for another worker is dead instead."""
KEYS = {"encryption_keys": {"*": b"k" * 32}, "queue_options": {"encrypted": True}}


@pytest.fixture(autouse=True)
def quick_discovery(monkeypatch):
    monkeypatch.setattr("raftq.jobs.flows.flow_consumer._POLL_SECONDS", 0.05)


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
        ("user, notify", "user, hard_delete=0", False),
        ("user, notify=0, purge=0", "user, notify=0, purge=0, more=0", True),
        ("user, *rest", "user, *rest, purge=0", True),
        ("user, notify", "user, notify, purge=0", True),
        ("user, notify", "*args, **kwargs", False),
        ("user, *rest", "user, notify", False),
        ("user, *rest", "user, *more", False),
    ],
)
@pytest.mark.parametrize("has_session", [False, True])
def test_a_job_waits_unless_its_argument_keeps_its_parameter(create, old, new, runs, has_session):
    def declare(jobs, signature):
        return jobs.task(name="task")(with_session(taking(f"db, {signature}")) if has_session else taking(signature))

    job = declare(create(), old).enqueue("ada", True)
    jobs = create()
    declare(jobs, new)
    assert len(findings(jobs)) == (not runs)
    with working(jobs):
        until(lambda: job.status().state == "acked" or "would reach" in job.status().error)
    assert (job.status().state == "acked") == runs


def test_the_check_finds_a_keyword_whose_parameter_has_become_positional_only(create):
    create().task(name="task")(taking("a=0, b=0")).enqueue(b=1)
    jobs = create()
    jobs.task(name="task")(taking("a=0, b=0, /"))
    assert "positional-only" in texts(jobs)


def random_signature(draw):
    words = draw.sample("abcd", draw.randrange(1, 5))
    required = draw.randrange(len(words) + 1)
    words[required:] = [f"{name}=0" for name in words[required:]]
    marker = draw.choice(["", "", "/", "*", "*rest"])
    if marker:
        words.insert(draw.randrange(len(words)) + (marker != "*"), marker)
    return ", ".join(words)


def random_function(draw, signature, note):
    """Return a function that takes these parameters after one that an object or a partial gives."""
    bind = draw.choice([None, "method", "partial"])
    if bind is None:
        return taking(signature, note)
    function = taking(f"session, {signature}", note)
    if bind == "method":
        return MethodType(function, "session")
    return partial(function, "session")


def parameters_by_value(signature, args, kwargs):
    """Ask Python which parameter gets each value. Raises: TypeError."""
    taking(signature)(*args, **kwargs)  # `bind` accepts some calls that Python refuses.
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
            new = draw.choice([old, new, new])
            args = range(1, draw.randrange(1, 5))
            kwargs = dict.fromkeys(draw.sample("abcd", draw.randrange(2)), 9)
            try:
                meant = parameters_by_value(old, args, kwargs)
            except TypeError:
                continue
            task = sender.task(name=name)(random_function(draw, old, print))
            batch.add(task, *args, **kwargs)
            sent.append(name)
            jobs.task(name=name)(random_function(draw, new, lambda _, name=name: ran.add(name)))
            try:
                reached = parameters_by_value(new, args, kwargs)
            except TypeError:
                continue
            if all(meant[each] == reached[each] for each in args):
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
    assert enqueue(old, "bob") == enqueue(f"{old}, more=0", "bob") != enqueue("user, tell=0, purge=0", "bob")
    assert enqueue("user, *rest, purge=0", "cy") != enqueue("user, purge=0", "cy")
    assert enqueue("user, *rest", "di") == enqueue("user, *rest", "di") != enqueue("user, *more", "di")
    assert enqueue("user, *rest", "ed") != enqueue("user, purge=0, *rest", "ed")
    many = ", ".join(f"option_{number}=0" for number in range(200))
    assert enqueue(f"user, notify, {many}", "flo") == enqueue(f"user, notify, {many}, more=0", "flo")
    if keys:
        with cluster.client(encryption_keys=keys["encryption_keys"]) as reader:
            tokens = list(reader.reader(f"{prefix}raftq-results", partition=0, start=0, follow=False))
        assert "purge" not in str(tokens[0].headers)


def test_an_on_failure_whose_parameters_have_another_order_is_refused(jobs):
    for number, signature in enumerate(["user, purge=0, notify=0", "user, purge=0, *, notify=0"]):
        undo = jobs.task(name=f"undo{number}")(taking(signature))
        with pytest.raises(raftq.InvalidArgument, match="'notify' would reach 'purge'"):
            clean(jobs, "user, notify=0", on_failure=undo)
    clean(jobs, on_failure=jobs.task(name="alert")(taking("*args, **kwargs")))


def test_a_call_without_names_runs_by_position(create, client, prefix):
    jobs, ran = create(), []
    clean(jobs, note=ran.append).enqueue("bob")
    client.send(f"{prefix}default", b'{"task":"clean","args":["ada",true]}')
    assert not findings(jobs)
    jobs.worker(burst=True).run()
    assert {"user": "ada", "notify": True, "purge": 0} in ran


@pytest.mark.parametrize("way", ["enqueue", "batch", "flow"])
def test_a_call_near_its_limit_keeps_its_names_or_is_refused(create, client, prefix, way):
    old = create(queue_options={"max_message_bytes": 1_024, "delivery_limit": 1})
    task, count = clean(old), 0
    with pytest.raises(raftq.MessageTooLarge):  # noqa: PT012
        for size in range(500, 1_024, 20):
            if way == "enqueue":
                task.enqueue("x" * size, True)
            else:
                with getattr(old, way)() as calls:
                    calls.add(task, "x" * size, True)
            count += 1
    jobs, ran = create(**AT_ONCE), []
    clean(jobs, "user, purge=0", ran.append, delivery_limit=1)
    assert count > 1
    assert re.search(rf"\b{count} .*'notify' would reach", texts(jobs))
    with working(jobs):
        until(lambda: client.describe_queue(f"{prefix}default").dead == count)
    assert ran == []


def test_a_job_that_an_earlier_release_stored_without_room_for_names_gets_its_on_failure(create, client, prefix):
    jobs, ran = create(queue_options={"max_message_bytes": 1_024, "delivery_limit": 1}), []
    signature = f"user, {'long' * 100}=0"
    undo = jobs.task(name="undo")(taking(signature, ran.append))
    clean(jobs, signature, lambda _: 1 / 0, on_failure=undo)
    jobs.worker(burst=True).run()
    client.send(f"{prefix}default", json.dumps({"task": "clean", "args": ["x" * 700]}).encode())
    with working(jobs):
        until(lambda: ran)
    assert ran[0]["user"] == "x" * 700


@pytest.mark.parametrize(("then", "runs"), [("{0}, purge=0, added=0", True), ("purge, {0}", False)])
def test_an_on_failure_without_room_for_its_names_never_gets_swapped_arguments(create, client, prefix, then, runs):
    def version(signature, note=lambda _: None):
        jobs = create(unknown_task_timeout=0, queue_options={"max_message_bytes": 1_024, "delivery_limit": 1})
        undo = jobs.task(name="undo", queue="undoing")(taking(signature.format("long" * 100), note))
        clean(jobs, signature.format("long" * 100), lambda _: 1 / 0, on_failure=undo)
        return jobs

    old, ran = version("{0}, purge=0"), []
    old.worker(burst=True).run()
    client.send(f"{prefix}default", json.dumps({"task": "clean", "args": ["x" * 700, False]}).encode())
    old.worker("default", burst=True).run()
    new = version(then, ran.append)
    assert ("for other parameters" not in texts(new)) == runs
    new.worker("undoing", burst=True).run()
    assert [each["purge"] for each in ran] == ([False] if runs else [])


@pytest.mark.parametrize(
    ("old", "new", "decorate"),
    [
        ("user, *rest", "user, notify, *rest", lambda function: function),
        ("*rest", "user, *rest", lambda function: function),
        ("session, user, notify, purge=0", "session, notify, user, purge=0", with_session),
    ],
)
def test_a_digest_of_names_tells_a_task_from_its_next_version(create, old, new, decorate):
    sender, changed = (create().task(name="t")(decorate(taking(each)))._definition for each in (old, new))
    call = decode(encode_short(sender.call_with(["ada", True], {})))
    assert judge_call(sender, call).wait_reason is None
    assert "for other parameters" in judge_call(changed, call).wait_reason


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
