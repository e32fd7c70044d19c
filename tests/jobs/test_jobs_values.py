"""Typed arguments and results come back as they were, or are refused."""

import enum
import functools
import os
import random
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Generic, Literal, NamedTuple, NewType, TypedDict, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

import jobs_typed_app
import jobs_world as world
import msgspec
import pydantic
import pytest
from jobs_world import working
from support.waiting import until

from raftq.jobs import InvalidCall, JobFailed, Jobs, current
from raftq.jobs.outcomes import decode_outcome
from raftq.jobs.values.hints import TypeHint

cluster, create, prefix = world.cluster, world.create, world.prefix

ID = UUID(int=7)
DAY = date(2030, 1, 2)
BERLIN = ZoneInfo("Europe/Berlin")
AMBIGUOUS = datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=BERLIN)
Item = TypeVar("Item")
Color = enum.StrEnum("Color", "RED BLUE")
Level = enum.IntEnum("Level", "LOW HIGH")
Rights = enum.Flag("Rights", "READ WRITE")
Shape = enum.Enum("Shape", {"DOT": 1, "LINE": (1, 2), "RATE": Decimal("0.5"), "NONE": None})


class Point(NamedTuple):
    x: int
    color: Color


class Row(TypedDict):
    id: UUID
    note: str


Cat = msgspec.defstruct("Cat", [("born_on", date)], tag="c", rename="camel")
Dog = msgspec.defstruct("Dog", [("born_on", date)], tag="d", rename="camel")


@dataclass
class Box(Generic[Item]):
    item: Item


@dataclass
class Parcel(Box[UUID]):
    weight: int = field(default=0, repr=False)
    label: str = field(default="", init=False)


class User(pydantic.BaseModel):
    user_id: UUID = pydantic.Field(alias="userId")
    name: str = pydantic.Field("", serialization_alias="Name")
    seen: datetime | None = None
    site: pydantic.HttpUrl | None = None
    password: pydantic.SecretStr | None = None
    hidden: int = pydantic.Field(0, exclude=True)
    friends: list["User"] = []


class Admin(User):
    pass


def echo_task(jobs, annotation, seen, **options):
    @jobs.task(name="echo", keep_result=True, **options)
    def echo(value: annotation) -> annotation:
        seen.append(value)
        return value

    return echo


def echoed(annotation, value):
    """What the task gets, and what its sender gets back."""
    jobs, seen = Jobs(), []
    with jobs.testing() as recorded:
        job = echo_task(jobs, annotation, seen).enqueue(value)
        recorded.drain()
    assert repr(recorded.calls[0].args) == repr(seen)
    return seen[0], job.result()


def returned(annotation, value):
    jobs = Jobs()

    @jobs.task(keep_result=True)
    def produce() -> annotation:
        return value

    with jobs.testing() as recorded:
        job = produce.enqueue()
        recorded.drain()
    return job.result()


def draw_scalar(rng):
    number = rng.randrange(2**31)
    value = rng.choice([
        UUID(int=rng.getrandbits(128)),
        Decimal(number).scaleb(rng.randint(-30, 30)),
        DAY + timedelta(days=number % 9999),
        datetime.fromtimestamp(number + rng.random(), rng.choice([UTC, BERLIN])),
        time(number % 24, microsecond=number % 999),
        timedelta(seconds=rng.uniform(-1e7, 1e7)),
        rng.randbytes(3),
        rng.choice([*Color, *Level, *Rights, Shape.LINE]),
        rng.choice([number**3, rng.random(), True, str(ID), "\ud800"]),
    ])  # fmt: skip
    return type(value), value


def draw(rng, depth):
    """An annotation, and a value of it."""
    if not depth:
        return draw_scalar(rng)
    annotation, value = draw(rng, depth - 1)
    other_annotation, other = draw_scalar(rng)
    fields = [("first", annotation), ("second", other_annotation)]
    record = rng.choice([make_dataclass, msgspec.defstruct, NamedTuple])("Record", fields)
    return rng.choice([
        (list[annotation | None], [value, None]),
        (tuple[annotation, frozenset[other_annotation]], (value, frozenset([other]))),
        (Box[dict[other_annotation, annotation]], Box({other: value})),
        (dict[str, annotation], {"key": value}),
        (record, record(value, other)),
    ])  # fmt: skip


@pytest.mark.parametrize("seed", range(3))
def test_random_values_come_back(seed):
    rng = random.Random(seed)
    for _ in range(60):
        annotation, value = draw(rng, rng.randrange(5))
        argument, result = echoed(annotation, value)
        assert repr(argument) == repr(value)
        if "frozenset({datetime.datetime(" in repr(value) and result == value:
            continue  # In a result, a time zone may become an offset.
        assert repr(result) == repr(value)


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (datetime, AMBIGUOUS),
        (Decimal, Decimal("NaN")),
        (str | UUID, ID),
        (str | UUID, str(ID)),
        (list[datetime | date | int], [DAY, datetime(2030, 1, 2, tzinfo=UTC), 3]),
        (list[Shape], list(Shape)),
        (Rights, Rights.READ | Rights.WRITE),
        (Literal[Color.RED], Color.RED),
        (Annotated[NewType("Id", UUID), {}], ID),
        (Mapping[str, Sequence["Decimal"]], {"sums": [Decimal("1.50"), 0]}),
        (Row, {"id": ID, "note": str(ID)}),
        (Cat | Dog, Dog(DAY)),
        (Box[UUID] | Parcel, Parcel(ID, 3)),
        (Box[User], Box(User(userId=ID, name="a", site="https://example.com"))),
        (pydantic.RootModel[list[UUID]], pydantic.RootModel[list[UUID]]([ID])),
    ],
)
def test_a_value_comes_back(annotation, value):
    assert repr(echoed(annotation, value)) == repr((value, value))


def test_a_model_may_convert_its_default_to_an_equal_value():
    model = pydantic.create_model("Rate", factor=(float, 1), fee=(Decimal, 0))
    assert echoed(model, model()) == (model(), model())


def test_an_on_failure_needs_no_annotations_of_its_own(create):
    jobs, seen = create(), []
    note = jobs.task(name="note")(lambda *args, **kwargs: seen.append((args, kwargs)))

    @jobs.task(on_failure=note, reject_on=ValueError)
    def charge(parcel: Parcel, color: Color):
        raise ValueError("no bank")

    charge.enqueue(Parcel(ID), color=Color.RED)
    with working(jobs):
        until(lambda: seen)
    assert repr(seen) == repr([((Parcel(ID),), {"color": Color.RED})])


def test_a_model_remembers_which_fields_were_set():
    user = User(userId=ID, seen=None, friends=[User(userId=ID)])
    received, _ = echoed(User, user)
    assert received.model_dump(exclude_unset=True) == user.model_dump(exclude_unset=True)


@pytest.mark.parametrize(
    ("annotation", "value", "expected"),
    [
        (UUID, str(ID), str(ID)),
        (Color, "red", "red"),
        (Box[int], {"item": 1}, {"item": 1}),
        (tuple[int, float], (1, 2), [1, 2]),
        (str, Color.RED, "red"),
        (Level, Color.RED, "red"),
        ("Missing", Point(1, Color.RED), [1, "red"]),
        (list[Color], [Color.RED, "blue"], ["red", "blue"]),
    ],
)
def test_what_json_holds_is_accepted_under_any_annotation(annotation, value, expected):
    assert repr(echoed(annotation, value)) == repr((expected, expected))


MISFITS = [
    (User, Admin(userId=ID), "as User, not Admin"),
    (Box[UUID], Parcel(ID), "unknown field"),
    (date, AMBIGUOUS, "expected date"),
    (float, Decimal(1), "expected float"),
    (dict[str, int], {"sum": Decimal(1)}, "expected int"),
    (User, {"user_id": ID}, "as User, not dict"),
    ("Missing", ID, "'Missing' cannot be evaluated"),
]
LOSSES = [
    (User, User(userId=ID, password="hunter2"), "field password"),
    (User, User(userId=ID, hidden=1), "field hidden"),
    (Any, User(userId=ID, password="hunter2"), "as dict"),
    (Any, b"x", "not bytes"),
    (dict[Any, UUID], {1: ID, "1": UUID(int=8)}, "equal"),
]


@pytest.mark.parametrize(
    ("annotation", "value", "problem"),
    [
        *LOSSES,
        *MISFITS,
        (object, ID, "as str, not UUID"),
        (Box[Any], Box(ID), "field item"),
        (User, User(userId=ID, seen=AMBIGUOUS), "time zone"),
        (datetime, AMBIGUOUS.replace(tzinfo=None), "fold"),
        (datetime, datetime(2030, 3, 31, 2, 30, tzinfo=BERLIN), "time zone"),
        (pydantic.SecretStr, pydantic.SecretStr("hunter2"), "SecretStr"),
    ],
)
def test_an_argument_that_would_change_is_refused(annotation, value, problem):
    with pytest.raises(InvalidCall, match=f"argument 1 of echo.*{problem}") as refused:
        echoed(annotation, value)
    assert "hunter2" not in str(refused.value)


@pytest.mark.parametrize(("annotation", "value"), [loss[:2] for loss in LOSSES])
def test_a_result_that_would_change_is_reported(annotation, value, caplog):
    with pytest.raises(JobFailed) as failed:
        returned(annotation, value)
    assert failed.value.reason == "unstorable_result"
    assert "cannot be stored" in caplog.text


@pytest.mark.parametrize(("annotation", "value"), [misfit[:2] for misfit in MISFITS])
def test_a_wrong_annotation_loses_no_result(annotation, value, caplog):
    assert returned(annotation, value) == returned(Any, value)
    assert caplog.text.count("is stored as plain JSON") == 1


@pytest.mark.parametrize(("base", "args"), [(UUID, [ID.hex]), (datetime, [2030, 1, 2])])
def test_a_subclass_that_adds_no_state_arrives_as_its_standard_base(base, args):
    value = type("OfLibrary", (base,), {})(*args)
    assert repr(echoed(base, value)) == repr((base(*args), base(*args)))
    vars(value)["tenant"] = "acme"
    with pytest.raises(InvalidCall, match="not OfLibrary"):
        echoed(base, value)


def test_a_typed_dict_inherits_annotations_from_another_module():
    class Line(jobs_typed_app.Priced):
        id: UUID

    line = Line(id=ID, price=Decimal(1))
    assert echoed(Line, line) == (line, line)


def test_a_field_waits_for_a_worker_that_can_evaluate_its_annotation(create):
    sender, worker, seen = create(), create(), []
    echo_task(worker, Box["Missing"], seen)
    job = echo_task(sender, Box[UUID], seen).enqueue(Box(ID))
    worker.worker(burst=True).run()
    assert not seen
    assert "'Missing' cannot be evaluated" in job.status().error


@pytest.mark.parametrize(
    ("annotation", "value", "expected"),
    [
        (Any, Decimal("1.50"), "1.50"),
        (dict, {1: Box(AMBIGUOUS)}, {"1": {"item": "2030-10-27T02:30:00+01:00"}}),
        (Any, [Shape.LINE, Cat(DAY)], [[1, 2], {"born_on": "2030-01-02", "type": "c"}]),
        (Box[Any], Box(ID), Box(str(ID))),
        (dict, {1: 2, None: 3}, {"1": 2, "null": 3}),
        (dict[int, Any], {1: Color.RED}, {1: "red"}),
    ],
)
def test_a_result_keeps_its_json_form_where_no_class_is_named(annotation, value, expected):
    assert returned(annotation, value) == expected


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (dict[int, int], {17: 500}),
        ("dict[int, int] | None", {17: 500}),
        (list[dict[float, str]], [{0.5: "half"}]),
        (dict[str, dict[bool, int]], {"17": {True: 1}}),
        (dict[int | None, int], {None: 1, 2: 3}),
    ],
)
def test_the_keys_of_a_result_arrive_like_those_of_an_argument(annotation, value):
    assert repr(echoed(annotation, value)) == repr((value, value))


class Basket(TypedDict):
    counts: dict[int, int]


@pytest.mark.parametrize(
    ("annotation", "stored", "expected"),
    [
        (dict[int, int], '{"17":500,"-1":0}', {17: 500, -1: 0}),
        (dict[int | None, int] | str | None, '{"null":1,"2":3}', {None: 1, 2: 3}),
        (list[dict[float, UUID]], '[{"0.5":"7"}]', [{0.5: "7"}]),
        (dict[str, dict[bool, int]], '{"17":{"true":1}}', {"17": {True: 1}}),
        (tuple[dict[int, int], dict[str, int]], '[{"1":1},{"2":2}]', [{1: 1}, {"2": 2}]),
        (tuple[Basket, ...], '[{"counts":{"1":2}}]', [{"counts": {1: 2}}]),
        (dict[int | str, int], '{"1":2}', {"1": 2}),
        (dict[int, int] | dict[str, int], '{"1":2}', {"1": 2}),
        (dict[int, int], '{"1":2,"total":2}', {"1": 2, "total": 2}),
        (dict[float, int], '{"1":2,"1.0":3}', {"1": 2, "1.0": 3}),
        (dict[float, int], '{"1e3":2}', {"1e3": 2}),
        (dict, '{"1":2}', {"1": 2}),
        (Any, '{"1":2}', {"1": 2}),
        ("Missing", '{"1":2}', {"1": 2}),
    ],
)
def test_a_result_of_the_last_release_gets_the_keys_that_are_annotated(annotation, stored, expected):
    outcome = decode_outcome(f'{{"task":"t","id":"1","value":{stored},"is_typed":false}}'.encode())
    assert repr(outcome.read_value(TypeHint(annotation, returned))) == repr(expected)


def test_a_result_keeps_its_keys_although_a_value_contradicts_the_annotation():
    assert returned(dict[int, float], {17: Decimal("1.5")}) == {17: "1.5"}


@pytest.mark.parametrize("is_testing", [False, True])
def test_the_next_step_of_a_flow_gets_the_keys_that_were_returned(create, is_testing):
    jobs = create()

    @jobs.task(name="discounts")
    def discounts() -> dict[int, int]:
        return {17: 500}

    @jobs.task(name="total")
    def total(product: int) -> dict[int, int]:
        return {product: 2000 - current().previous[0].result().get(product, 0)}

    with jobs.testing() if is_testing else working(jobs) as mode:
        with jobs.flow() as flow:
            flow.add(discounts)
            flow.then(total, 17)
        if is_testing:
            mode.drain()
        assert flow.job.result(60) == {17: 1500}


def test_each_argument_finds_its_parameter_under_a_decorator():
    jobs, seen = Jobs(), []

    def with_session(function):
        @functools.wraps(function)
        def wrapper(*args, **kwargs):
            return function("session", *args, **kwargs)

        return wrapper

    @jobs.task(key="{0}/{due:%Y}")
    @with_session
    def note(session: str, order: UUID, /, *sums: Decimal, due: date = DAY, **colors: Color):
        seen.extend([order, sums, due, colors])

    with jobs.testing() as recorded:
        note.enqueue(ID, Decimal(1), "2", order=Color.RED)
        recorded.drain()
    assert repr(seen) == repr([ID, (Decimal(1), "2"), DAY, {"order": Color.RED}])
    assert recorded.calls[0].key == f"{ID}/2030".encode()


@pytest.mark.parametrize("option", ["dedup_id", "unique"])
def test_a_template_tells_records_apart_by_all_their_fields(option):
    jobs = Jobs()
    echo = echo_task(jobs, Parcel, [], key=lambda value: value.item, **{option: "{value}"})
    with jobs.testing() as recorded:
        first, second, third = (echo.enqueue(Parcel(ID, weight)).id for weight in (1, 1, 2))
    assert first == second != third
    assert recorded.calls[0].key == str(ID).encode()


@pytest.mark.parametrize(
    ("older", "value"), [(str, ID), (Any, DAY), (Box[UUID], Parcel(ID)), (enum.StrEnum("Color", "RED"), Color.BLUE)]
)
def test_a_value_waits_for_a_worker_that_can_read_it(create, older, value):
    old, new, seen = create(), create(), []
    echo_task(old, older, seen, delivery_limit=1)
    job = echo_task(new, type(value), seen).enqueue(value)
    old.worker(burst=True).run()
    assert "UnknownTask: argument 1 of echo does not fit" in job.status().error
    with working(new):
        assert repr([job.result(timeout=60)]) == repr(seen) == repr([value])


def test_a_remote_task_is_read_by_the_workers_annotation(create):
    sender, worker, seen = create(), create(), []
    echo_task(worker, list[Parcel | Color], seen)
    remote = sender.remote("echo", keep_result=True)
    with pytest.raises(InvalidCall, match="password"):
        remote.enqueue(value=[User(userId=ID, password="hunter2")])
    with sender.batch() as batch:
        batch.add(remote, value=[Parcel(ID)])
        batch.add(remote, value=[Color.RED])
    worker.worker(burst=True, concurrency=1).run()
    assert repr(seen) == repr([[Parcel(ID)], [Color.RED]])
    assert batch.jobs[0].result() == [{"item": str(ID), "weight": 0, "label": ""}]
    assert worker.get(batch.jobs[0].id).result() == [Parcel(ID)]
    echo_task(sender, date, seen)
    with pytest.raises(JobFailed) as failed:
        batch.jobs[0].result()
    assert failed.value.reason == "unreadable_result"


def test_values_cross_processes(cluster):
    app = jobs_typed_app
    invoice = app.Invoice(ID, Decimal("1.50"))
    app.jobs.configure(cluster.url)
    try:
        job_id = app.double.enqueue(invoice, DAY, "folder").id
        command = "-m raftq worker --app jobs_typed_app:jobs --processes 1 --burst"
        environment = os.environ | {"RAFTQ_URL": cluster.url}
        folder = Path(__file__).parent
        subprocess.run([sys.executable, *command.split()], cwd=folder, env=environment, check=True, timeout=90)
        job = app.jobs.get(job_id)
        assert job.task == "jobs_typed_app.double"
        assert job.result(timeout=0) == app.Invoice(ID, Decimal(3), date(2030, 1, 1), [invoice])
    finally:
        app.jobs.close()
