"""What None in a field does to a key or an id."""

import pytest

from raftq.jobs import InvalidCall, Jobs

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
