"""raftq's own errors about an encrypted task quote no value: a seeded search for marks in files and logs."""

import dataclasses
import enum
import importlib
import logging
import random
import re
import uuid
from contextlib import closing, suppress
from datetime import datetime, time, timedelta
from decimal import Decimal
from pathlib import PurePosixPath
from typing import Annotated, Any, Literal, NamedTuple

import jobs_secret_app
import jobs_world as world
import msgspec
import pydantic
import pytest
from jobs_world import working
from support.waiting import until
from typing_extensions import TypedDict

from raftq.embedded import Node
from raftq.errors import InvalidArgument
from raftq.jobs import JobFailed, Jobs, current
from raftq.jobs.outcomes import JobOutcome

cluster, prefix, create = world.cluster, world.prefix, world.create

pytestmark = pytest.mark.cluster

MARK = re.compile(r"(?i)5ec2e7|7391735|00:00\.739173")
CASES = 80
SEED = 1


class Typed(NamedTuple):
    """A value with a mark in each position, its annotation, and that annotation after a deploy."""

    value: Any
    old: Any
    new: Any


def text(rng):
    return f"m5ec2e7{rng.randrange(10**6)}"


def quote(value):
    raise ValueError(f"{value!r} is refused")


def model(annotation, **config):
    return pydantic.create_model("Box", __config__=config or None, item=(annotation, ...))


def changed_leaf(rng):
    name, number = text(rng), 7391735
    member = enum.Enum("Kind", {name: rng.choice([number, text(rng)])})[name]
    flag = enum.Flag("Kind", [name])[name]
    counted = enum.IntEnum("Kind", {name: number})[name]
    other = enum.Enum("Kind", {"OTHER": 2})
    extra = model(int, extra="allow")
    keyed = model(dict[str, int])
    loose = model(str)
    record = dataclasses.make_dataclass("Box", [("item", str)])
    strict = dataclasses.make_dataclass("Box", [("item", str)], namespace={"__post_init__": quote})
    named = dataclasses.make_dataclass("Box", [(name, int)])
    tagged = Annotated[
        pydantic.create_model("A", item=(Literal["a"], ...)) | pydantic.create_model("B", item=(Literal["b"], ...)),
        pydantic.Field(discriminator="item"),
    ]
    outer = model(loose)
    moment = datetime(2030, 1, 2, microsecond=739173)  # noqa: DTZ001
    return rng.choice(
        [
            Typed(member, type(member), other),
            Typed(member, type(member), Literal[other.OTHER]),
            Typed(flag, type(flag), enum.Flag("Kind", ["OTHER"])),
            Typed(counted, type(counted), other),
            Typed({member: 1}, dict[type(member), int], dict[other, int]),
            Typed(extra(item=1, **{name: 1}), extra, model(int, extra="forbid")),
            Typed(keyed(item={name: 9}), keyed, model(dict[str, pydantic.NegativeInt])),
            Typed(loose(item=name), loose, model(Annotated[str, pydantic.AfterValidator(quote)])),
            Typed(outer(item=loose(item=name)), outer, model(tagged)),
            Typed(record(name), record, strict),
            Typed(named(number), named, record),
            Typed({name: Decimal(number)}, dict[str, Decimal], record),
            Typed(uuid.UUID(name[1:].ljust(32, "0")), uuid.UUID, Decimal),
            Typed(name.encode(), bytes, int),
            Typed({member}, set[type(member)], frozenset[other]),
            Typed(timedelta(days=number), timedelta, datetime),
            Typed(moment, datetime, pydantic.AwareDatetime),
            Typed(moment.time(), time, int),
            Typed(PurePosixPath(name), PurePosixPath, pydantic.AnyUrl),
            Typed(pydantic.AnyUrl(f"ftp://{name}/"), pydantic.AnyUrl, pydantic.HttpUrl),
        ]
    )


def wrapped(rng, inner):
    """Put a value into a random kind of container."""
    key = text(rng)
    annotation_of, value_of = rng.choice(
        [
            (lambda item: list[item], lambda _, item: [item]),
            (lambda item: tuple[str, item], lambda _, item: (key, item)),
            (lambda item: dict[str, item], lambda _, item: {key: item}),
            (lambda item: item | None, lambda _, item: item),
            (lambda item: TypedDict("Row", {key: item}), lambda _, item: {key: item}),
            (lambda item: NamedTuple("Pair", [(key, item)]), lambda cls, item: cls(item)),
            (lambda item: dataclasses.make_dataclass("Record", [(key, item)]), lambda cls, item: cls(item)),
            (lambda item: msgspec.defstruct("Struct", [(key, item)]), lambda cls, item: cls(item)),
            (lambda item: pydantic.create_model("Model", **{key: (item, ...)}), lambda cls, item: cls(**{key: item})),
        ]
    )
    old = annotation_of(inner.old)
    return Typed(value_of(old, inner.value), old, annotation_of(inner.new))


def random_case(rng):
    case = changed_leaf(rng)
    for _ in range(rng.randrange(3)):
        with suppress(pydantic.PydanticUserError):  # A model cannot hold a struct.
            case = wrapped(rng, case)
    return case


def declare(jobs, number, annotation, *, result=None):
    """Declare a task that takes the annotation, and one that returns it."""

    def take(secret: annotation):
        pass

    def give() -> annotation:
        return result

    on_failure = jobs.task(name=f"note{number}", delivery_limit=1)(take)
    return (
        jobs.task(name=f"take{number}", keep_result=True, delivery_limit=1, on_failure=on_failure)(take),
        jobs.task(name=f"give{number}", keep_result=True)(give),
    )


def chain_of(error):
    """Return the texts of an error, its causes and its contexts, also the suppressed ones."""
    if error is None:
        return ""
    return f"{error!r} {vars(error)} {chain_of(error.__cause__)} {chain_of(error.__context__)}"


def deploy(url, keys, cases):
    """Send each case with its old annotation, and run it with the new one. Return the errors by where they arise."""
    options = {"encryption_keys": keys, "unknown_task_timeout": 0}
    errors = {"sender": [], "check": [], "job": [], "result": []}
    with closing(Jobs(url, **options)) as old, closing(Jobs(url, **options)) as new:
        takers, givers, results = [], [], []
        for number, case in enumerate(cases):
            take, give = declare(old, number, case.old, result=case.value)
            new_take, new_give = declare(new, number, case.new, result=case.value)
            takers.append(take)
            givers.append(new_give)
            results.append(give.enqueue())
            try:
                new_take.enqueue(case.value)
            except InvalidArgument as error:
                errors["sender"].append(chain_of(error))
        old.worker(burst=True).run()
        sent = [give.enqueue() for give in givers]
        for take, case in zip(takers, cases, strict=True):
            with suppress(InvalidArgument):  # JSON cannot hold every combination.
                sent.append(take.enqueue(case.value))
                with old.flow() as flow:
                    flow.add(take, case.value)
        errors["check"] = [each.text for each in new.check().problems]
        with working(new):
            for place, jobs in ("job", sent), ("result", results):
                for job in jobs:
                    try:
                        new.get(job.id).result(60)
                    except JobFailed as error:
                        errors[place].append(chain_of(error))
        new.worker(burst=True).run()
    return errors


def marked_places(data, keys, seed, caplog, *, count=CASES):
    rng = random.Random(seed)
    cases = [random_case(rng) for _ in range(count)]
    with caplog.at_level(logging.DEBUG, "raftq.worker"), Node(data=data) as node:
        errors = deploy(node.url, keys, cases)
    for place, texts in errors.items():
        assert len(texts) >= count // 2, f"few cases have failed in the {place}"
    errors["log"] = [caplog.text]
    errors["log"] += [chain_of(record.exc_info[1]) for record in caplog.records if record.exc_info]
    errors["disk"] = [path.read_text("latin-1") for path in data.rglob("*") if path.is_file()]
    return {place for place, texts in errors.items() if any(map(MARK.search, texts))}


def test_no_mark_reaches_an_error_a_log_or_the_disk(tmp_path, caplog):
    assert marked_places(tmp_path, {"default": bytes(32)}, SEED, caplog) == set()


def test_the_errors_of_plain_tasks_quote_the_marks(tmp_path, caplog):
    """The search can find a mark in every place, and already among its first cases."""
    places = {"sender", "check", "job", "result", "log", "disk"}
    assert marked_places(tmp_path, {}, SEED, caplog, count=CASES // 4) == places


@pytest.mark.parametrize("option", ["key", "dedup_id", "unique"])
@pytest.mark.parametrize("template", [lambda card: {}[card], lambda card: [card]])
def test_a_template_s_error_quotes_no_value(create, prefix, option, template):
    jobs = create(encryption_keys={prefix + "cards": bytes(32)})
    for queue, is_quoted in ("cards", False), ("mail", True):
        task = jobs.task(name=queue, queue=queue, **{option: template})(lambda card: None)
        with pytest.raises(InvalidArgument, match=option) as refusal:
            task.enqueue("m5ec2e7")
        assert bool(MARK.search(chain_of(refusal.value))) == is_quoted


def test_an_invalid_key_or_report_is_not_quoted(create, prefix):
    jobs = create(encryption_keys={prefix + "cards": bytes(32)})
    task = jobs.task(name="report", queue="cards", delivery_limit=1)(lambda done, of: current().report(done, of))
    with pytest.raises(InvalidArgument, match="not this list") as refusal:
        task.using(key=["m5ec2e7"])
    assert not MARK.search(chain_of(refusal.value))
    sent = [task.enqueue("m5ec2e7", None), task.enqueue(1, -7391735)]
    jobs.worker(burst=True).run()
    for job in sent:
        assert "is a number from 0" in job.status().error
        assert not MARK.search(job.status().error)


def test_a_sender_with_the_key_for_any_queue_hides_only_encrypted_values(create):
    options = {"cards": {"encrypted": True}, "mail": {"encrypted": False}}
    creator, sender = create(queues=options), create(encryption_keys={"*": bytes(32)})
    creator.configure(encryption_keys={"*": bytes(32)})
    for queue, is_quoted in ("cards", False), ("mail", True):
        creator.task(name=queue, queue=queue)(lambda card: None).enqueue(1)
        task = sender.task(name=queue, queue=queue, key=lambda card: {}[card])(lambda card: None)
        with pytest.raises(InvalidArgument, match="key") as refusal:
            task.enqueue("m5ec2e7")
        assert bool(MARK.search(chain_of(refusal.value))) == is_quoted


@pytest.fixture(params=["this release", "0.8.0"])
def record_format(request, monkeypatch):
    """Make workers store results as this release does, or without the field that 0.8.0 lacks."""
    fields = JobOutcome.fields

    def old_fields(outcome):
        return {name: value for name, value in fields(outcome).items() if name != "is_encrypted"}

    if request.param == "0.8.0":
        monkeypatch.setattr(JobOutcome, "fields", old_fields)


def test_a_plain_task_s_result_is_quoted_although_the_log_is_encrypted(create, prefix):
    def version(kind):
        jobs = create(encryption_keys={prefix + "cards": bytes(32)})

        @jobs.task(name="give", queue="mail", keep_result=True)
        def give() -> kind:
            return kind.m5ec2e7

        return jobs, give

    old, give = version(enum.Enum("Kind", ["m5ec2e7"]))
    job = give.enqueue()
    old.worker(burst=True).run()
    new, _ = version(enum.Enum("Kind", ["OTHER"]))
    with pytest.raises(JobFailed, match="no member m5ec2e7"):
        new.get(job.id).result(60)


def test_an_encrypted_result_that_is_too_large_says_so(create, prefix):
    keys = {prefix + "cards": bytes(32)}
    jobs = create(encryption_keys=keys, results_options={"max_message_bytes": 2_000})
    job = jobs.task(name="give", queue="cards", keep_result=True)(lambda: "x" * 3_000).enqueue()
    jobs.worker(burst=True).run()
    with pytest.raises(JobFailed, match="MessageTooLarge"):
        job.result(60)


@pytest.mark.usefixtures("record_format")
def test_a_plain_step_s_error_does_not_quote_the_encrypted_result_before_it(create, prefix):
    old_kind = enum.Enum("Kind", ["m5ec2e7"])

    def version(kind):
        jobs = create(encryption_keys={prefix + "cards": bytes(32)})

        @jobs.task(name="give", queue="cards")
        def give() -> kind:
            return old_kind.m5ec2e7

        @jobs.task(name="read", queue="mail", delivery_limit=1)
        def read():
            current().previous[0].result()

        return jobs, give, read

    old, give, read = version(old_kind)
    with old.flow() as flow:
        flow.add(give)
        flow.then(read)
    old.worker("cards", burst=True).run()
    new, *_ = version(enum.Enum("Kind", ["OTHER"]))
    with working(new), pytest.raises(JobFailed, match=r"return value \(Kind\)") as failure:
        flow.job.result(60)
    assert not MARK.search(chain_of(failure.value))


@pytest.mark.parametrize("processes", [None, 1])
def test_one_worker_hides_only_the_values_of_its_encrypted_queue(create, cluster, prefix, monkeypatch, processes):
    keys = {prefix + "cards": bytes(32)}
    old = create(encryption_keys=keys)
    old_kind = enum.Enum("Diagnosis", ["FLU", "m5ec2e7"])

    def treat(diagnosis: old_kind):
        pass

    sent = [old.task(name=name, queue=name)(treat).enqueue(old_kind.m5ec2e7) for name in ("cards", "mail")]
    monkeypatch.setenv("JOBS_PREFIX", prefix)
    with closing(importlib.reload(jobs_secret_app).jobs) as new:
        new.configure(cluster.url)
        with working(new, processes=processes, encryption_keys=keys):
            until(lambda: all(job.status().state == "dead" for job in sent))
    encrypted, plain = (job.status().error for job in sent)
    assert "argument 1 of cards (diagnosis: Diagnosis) does not fit" in encrypted
    assert not MARK.search(encrypted)
    assert "Diagnosis has no member m5ec2e7" in plain
