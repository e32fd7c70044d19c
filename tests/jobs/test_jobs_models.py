"""Ordinary pydantic models, paths and URLs pass, and a refusal says what to do."""

from dataclasses import dataclass
from datetime import UTC, date, datetime
from pathlib import Path, PureWindowsPath
from typing import Any, Literal
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import jobs_world as world
import pydantic
import pytest
from jobs_versions import REMOTE, as_argument, as_result, body_of
from pydantic import AwareDatetime, BaseModel, Field, HttpUrl, SecretStr, create_model

from raftq.jobs import InvalidCall, Jobs

cluster, create, prefix = world.cluster, world.create, world.prefix

NOW = datetime(2030, 1, 2, 3, 4, 5, 678, tzinfo=UTC)
URL = pydantic.TypeAdapter(HttpUrl).validate_python("https://example.com/a?b=1")


class Patch(BaseModel):
    kind: Literal["patch"] = "patch"
    id: UUID = Field(default_factory=uuid4)
    nickname: str | None = None
    text: str = None
    code: str = Field("", min_length=4)
    tags: list[str] = Field(default_factory=list, min_length=1)
    sizes: list[int] = Field(default_factory=lambda: [1], min_length=2)
    salt: bytes = Field(b"", min_length=1)
    url: HttpUrl = "https://example.com"

    @pydantic.field_validator("nickname")
    @classmethod
    def tidy(cls, text):
        return text.strip()


class Stamp(BaseModel):
    kind: Literal["stamp"] = "stamp"
    at: AwareDatetime

    @pydantic.field_serializer("at")
    def in_seconds(self, at):
        return at.isoformat(timespec="seconds")


class Request(BaseModel):
    one: Patch | Stamp = Field(discriminator="kind")
    many: dict[int, list[Patch]]


@dataclass
class Upload:
    path: Path
    at: AwareDatetime
    url: HttpUrl | None = None


@pydantic.dataclasses.dataclass
class Draft:
    text: str = None
    attachment: BaseModel | None = None


class Visit(BaseModel):
    at: AwareDatetime = Field(default_factory=datetime.now)
    code: str = Field(default_factory=lambda: uuid4().hex, max_length=4)
    text: str = None


Diary = create_model("Diary", visits=(list[Visit], ...))
Folder = create_model("Folder", drafts=(list[Draft], ...))
Login = create_model("Login", password=(SecretStr, ...), text=(str, None))
Event = create_model("Event", at=(AwareDatetime, ...), hidden=(int, Field(0, exclude=True)))
Measure = create_model("Measure", values=(list[float], ...), count=(int, ...))


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Patch, Patch()),
        (Draft, Draft()),
        (Visit, Visit()),
        (Diary, Diary(visits=[Visit(code="a"), Visit()])),
        (Folder, Folder(drafts=[Draft(), Draft("a")])),
        (Stamp | Patch, Patch(nickname="a", url=URL)),
        (Request, Request(one=Patch(), many={1: [Patch(text="a"), Patch()]})),
        (pydantic.RootModel[list[Patch]], pydantic.RootModel[list[Patch]]([Patch()])),
        (Measure, Measure(values=[float("inf"), float("nan"), 1e-320], count=10**30)),
        (AwareDatetime, NOW.astimezone(ZoneInfo("Europe/Berlin"))),
        (pydantic.PastDate, date(2000, 1, 2)),
        (HttpUrl, URL),
        (str | Path, Path("a/b")),
        (pydantic.FilePath, Path("/a")),
        (dict[Path, set[PureWindowsPath]], {Path("a"): {PureWindowsPath("c:/b")}}),
        (Upload, Upload(Path("a"), NOW, URL)),
        (Upload, Upload("text", "stays", "text")),
    ],
)
def test_an_ordinary_value_comes_back(annotation, value):
    for own in annotation, annotation | bool:
        assert repr(as_argument(value, annotation, own)) == repr(value)
        assert repr(as_result(value, annotation, own)) == repr(value)
    assert repr(as_argument(value, REMOTE, annotation)) == repr(value)


def test_a_default_that_is_left_out_stays_unset_and_keeps_its_value():
    old, new = (create_model("Note", text=(str, None), tries=(int, each)) for each in (3, 5))
    received = as_argument(old(), old, new)
    assert (received.text, received.tries, received.model_fields_set) == (None, 3, set())
    with pytest.raises(InvalidCall, match=r"does not fit: Note\.text"):
        as_argument(old(), old, create_model("Note", text=(str, "other"), tries=(int, 3)))


def test_a_default_that_is_computed_on_import_is_that_of_the_sender():
    old, new = (create_model("Note", at=(AwareDatetime, NOW.replace(day=day, tzinfo=None))) for day in (1, 2))
    received = as_argument(old(), old, new)
    assert (received.at.day, received.model_fields_set) == (1, set())


def test_a_computed_default_that_only_the_new_class_refuses_waits():
    old, new = (
        create_model("Note", at=(each, Field(default_factory=datetime.now))) for each in (datetime, AwareDatetime)
    )
    with pytest.raises(InvalidCall, match=r"does not fit: Note\.at"):
        as_argument(old(), old, new)


def test_a_result_is_stored_as_its_serializer_rounds_it():
    assert as_result(Stamp(at=NOW), Stamp, Stamp).at == NOW.replace(microsecond=0)


def test_a_result_without_an_annotation_keeps_its_json_form():
    assert as_result([Patch()], list[Stamp | Patch], Any)[0]["sizes"] == [1]
    assert as_result(Patch(), Any, Any)["nickname"] is None
    assert as_result(Visit(), Any, Any)["text"] is None
    assert as_result({"path": Path("a")}, Any, Any) == {"path": "a"}


@pytest.mark.parametrize(
    ("annotation", "value", "advice"),
    [
        (SecretStr, SecretStr("hunter2"), "load the value in the task"),
        (Login, Login(password="hunter2"), "load the value in the task"),
        (Event, Event(at=NOW, hidden=1), "load the value in the task"),
        (Event, Event(at=NOW.astimezone(ZoneInfo("Europe/Berlin"))), "Convert it to UTC"),
        (AwareDatetime, NOW.replace(tzinfo=None), "Convert it to UTC"),
        (Stamp, Stamp(at=NOW), "serializers"),
        (Patch, Patch.model_construct(code="a"), r"Patch\.code.*validates"),
        (complex, 1j, "Convert it to a dataclass"),
        (Any, Path("a"), "Annotate"),
    ],
)
def test_a_refusal_gives_the_advice_for_its_cause(annotation, value, advice):
    with pytest.raises(InvalidCall, match=advice) as refused:
        body_of(value, annotation)
    assert ("Annotate" in str(refused.value)) == (advice == "Annotate")
    assert "hunter2" not in str(refused.value)


@pytest.mark.parametrize(("limit", "expected"), [(9, "InvalidValue"), (1, "UnknownTask")])
def test_an_invalid_model_waits_only_if_its_shape_has_changed(create, limit, expected):
    def declare(jobs, longest, *, is_late):
        class Reminder(BaseModel):
            text: str = Field(max_length=longest)

            @pydantic.model_validator(mode="after")
            def in_time(self):
                if is_late:
                    raise ValueError("it is too late")
                return self

        @jobs.task(name="remind", delivery_limit=1)
        def remind(reminder: Reminder):
            pass

        return remind, Reminder

    sender, worker = create(), create()
    remind, cls = declare(sender, 9, is_late=False)
    declare(worker, limit, is_late=True)
    job = remind.enqueue(cls(text="call"))
    worker.worker(burst=True).run()
    assert expected in job.status().error
    assert (job.status().state == "dead") == (expected == "InvalidValue")


@pytest.mark.parametrize("annotation", [Any, object])
def test_on_failure_gets_a_model_that_has_become_invalid(create, annotation):
    jobs, closed, seen = create(), [], []

    class Seat(BaseModel):
        at: AwareDatetime
        code: bytes
        row: int = 1

        @pydantic.model_validator(mode="after")
        def in_time(self):
            if closed:
                raise ValueError("it is too late")
            return self

    cls = create_model("Ticket", seats=(list[Seat], ...), url=(HttpUrl, Field(alias="link")))

    @jobs.task(name="note")
    def note(ticket: annotation):
        seen.append(ticket)

    @jobs.task(name="enter", delivery_limit=1, on_failure=note)
    def enter(ticket: cls):
        pass

    ticket = cls(seats=[Seat(at=NOW, code=b"abcd")], link=URL)
    job = enter.enqueue(ticket)
    closed.append(True)
    jobs.worker(burst=True).run()
    jobs.worker(burst=True).run()
    assert "InvalidValue" in job.status().error
    assert seen == [ticket]
    assert seen[0].seats[0].model_fields_set == {"at", "code"}


def test_a_value_that_has_become_invalid_fails_in_the_testing_mode():
    jobs, closed = Jobs(), []

    @dataclass
    class Ticket:
        def __post_init__(self):
            if closed:
                raise ValueError("it is too late")

    @jobs.task(name="enter", delivery_limit=1, on_failure=jobs.task(name="note")(lambda _: None))
    def enter(ticket: Ticket):
        pass

    with jobs.testing() as recorded:
        job = enter.enqueue(Ticket())
        closed.append(True)
        with pytest.raises(InvalidCall, match="no longer valid: it is too late"):
            recorded.drain()
    assert job.status().state == "dead"
    assert [call.task for call in recorded.calls] == ["enter", "note"]


@dataclass
class Sum:
    left: "Sum | Product | int"
    built = 0

    def __post_init__(self):
        Sum.built += 1


@dataclass
class Product(Sum):
    factor: int = 1


@pytest.mark.parametrize("own", [Sum | Product, Product | Sum | UUID])
def test_a_recursive_union_builds_each_level_a_few_times(own):
    depth = 60
    value = 1
    for level in range(depth):
        value = (Sum, Product)[level % 2](value)
    Sum.built = 0
    assert as_argument(value, Sum | Product, own) == value
    assert Sum.built <= 4 * depth
