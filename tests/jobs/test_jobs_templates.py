"""What None in a field, or a separator, does to a key or an id."""

import itertools
from datetime import date, datetime, timedelta, timezone
from decimal import Decimal
from uuid import UUID

import pytest

from raftq.jobs import InvalidCall, Jobs
from raftq.jobs.core.task_options import DeclaredTask, TaskOptions

pytestmark = pytest.mark.parametrize("option", ["dedup_id", "unique"])


@pytest.mark.parametrize("template", ["{request_id}", "{request_id!s:>9}", "{1}", "{mail[id]}", "mail-{request_id}"])
def test_none_is_no_id_but_is_a_key(option, template):
    jobs = Jobs()
    declare = jobs.task(name="mail", key="{request_id}", **{option: template})
    task = declare(lambda mail, request_id=None: None)
    with jobs.testing() as recorded:
        for _ in range(3):
            task.enqueue({"id": None})
        for _ in range(2):
            task.enqueue({"id": "None"}, 0)
    assert [call.key for call in recorded.calls] == [b"None", b"None", b"None", b"0"]


@pytest.mark.parametrize("template", ["{team}", "digest-{team}", "{team}-{day}"])
def test_none_in_every_field_is_no_id_however_the_call_is_spelled(option, template):
    jobs = Jobs()
    task = jobs.task(name="digest", **{option: template})(lambda team=None, day=None: None)
    with jobs.testing() as recorded:
        for _ in range(2):
            task.enqueue()
            task.enqueue(None)
            task.enqueue(team=None, day=None)
    assert len(recorded.calls) == 6


@pytest.mark.parametrize(
    ("template", "args", "kwargs"),
    [
        ("{shop}-{request}", ("secret",), {}),
        ("{shop}-{request}", ("secret", None), {}),
        ("{shop}-{request}", (), {"request": "secret"}),
        ("{shop}-{request[id]}", ("secret", {"id": None}), {}),
    ],
)
def test_none_in_some_fields_is_refused(option, template, args, kwargs):
    jobs = Jobs()
    task = jobs.task(name="pay", **{option: template})(lambda shop=None, request=None: None)
    with jobs.testing() as recorded, pytest.raises(InvalidCall, match="has None in some fields") as refused:
        task.enqueue(*args, **kwargs)
    assert not recorded.calls
    assert "secret" not in str(refused.value)


def enqueued(option, template, calls):
    """The calls that become jobs."""
    jobs = Jobs()
    task = jobs.task(name="pay", key=template, **{option: template})(lambda *args: None)
    with jobs.testing() as recorded:
        for args in calls:
            task.enqueue(*args)
    return recorded.calls


@pytest.mark.parametrize(
    ("template", "one", "other"),
    [
        ("{}-{}", ("1-2", "3"), ("1", "2-3")),
        ("{}-{}", (1, -2), ("1-", 2)),
        ("{0}{1}", (1, 23), (12, 3)),
        ("{0}{1}", ("", "a"), ("a", "")),
        ("{0}.{1}", (1.5, 2), (1, 5.2)),
        ("{{{0}}}:{1}:{2}", ("a", "b:c", "d"), ("a", "b", "c:d")),
        ("{0[shop]}\n{1!s:>2}", ({"shop": "a\nb"}, "cd"), ({"shop": "a"}, "b\ncd")),
        ("{0:02}{1:02}", (101, 10), (10, 110)),
    ],
)
def test_calls_with_the_same_text_share_a_key_but_no_id(option, template, one, other):
    calls = enqueued(option, template, [one, other])
    assert [call.key for call in calls] == [template.format(*one).encode()] * 2
    assert [tuple(call.args) for call in calls] == [one, other]
    for args in one, other:
        assert len(enqueued(option, template, [args, args])) == 1


def id_of(option, template, *args):
    task = DeclaredTask(name="pay", function=lambda *args: None, queue_name="q", options=TaskOptions(), is_async=False)
    return task._render(template, option, args, {})


@pytest.mark.parametrize("template", ["{}-{}-{}", "{}{}{}", "a{}-{}:{}-", "{}.{}--{}"])
def test_different_fields_never_give_one_id(option, template):
    texts = ["", "1", "11", "-1", "1-", "1-1", "-", ".", "1.1", ":", "a", "2030-11-12", "2030", "11-12"]
    calls = list(itertools.product(texts, repeat=3))
    assert len({id_of(option, template, *args) for args in calls}) == len(calls)


ID = UUID("12345678-1234-4234-8234-123456789abc")
DAY = date(2030, 11, 12)
NOON = datetime(2030, 11, 12, 12, 0, 0, 5, timezone(timedelta(hours=-5)))
ORDINARY = [7, 2030, -7, 1.5, 1e-7, Decimal("1.50"), ID, str(ID), ID.hex, DAY, str(DAY), NOON, NOON.isoformat(), "shop"]


@pytest.mark.parametrize("template", ["{}-{}-{}", "{}:{}:{}", "order {}/{}-part-{}."])
def test_the_id_of_numbers_uuids_dates_and_words_is_their_text(option, template):
    for args in itertools.product(ORDINARY, repeat=3):
        assert id_of(option, template, *args) == template.format(*args).encode()


@pytest.mark.parametrize(
    ("template", "args"),
    [
        ("a-{}-b", ("a-b-c",)),
        ("{0}-{0}", ("a-b",)),
        ("{}-{}", (7, "my-report-2")),
        ("{}:{}", ("my-shop", 7)),
        ("{}-{}-{}-{}", (2030, 11, 12, ID)),
        ("{}.{}.{}", (1, 2, 3)),
        ("{:%Y-%m}-{}", (DAY, 7)),
        ("{:%H:%M}:{}", (NOON, ID)),
        ("{:%Y%m%d}{}", (DAY, 7)),
        ("{}{:02}", (2030, 1)),
        ("{:05d}-{:03d}", (-1, -2)),
        ("{}{}", (ID, DAY)),
        ("{:0{}}-{}", (7, 3, "a")),
    ],
)
def test_other_plain_calls_have_their_text_as_id(option, template, args):
    assert id_of(option, template, *args) == template.format(*args).encode()
