"""What None in a field does to a key or an id."""

import pytest

from raftq.jobs import Jobs


@pytest.mark.parametrize("option", ["dedup_id", "unique"])
@pytest.mark.parametrize(
    ("template", "count", "warnings"),
    [
        ("{request_id}", 4, 0),
        ("{request_id!s:>9}", 4, 0),
        ("{1}", 4, 0),
        ("{mail[id]}", 4, 0),
        ("mail-{request_id}", 4, 1),
        ("{mail[to]}-{request_id}", 3, 1),
    ],
)
def test_none_is_no_id_but_is_a_key(option, template, count, warnings, caplog):
    jobs = Jobs()
    declare = jobs.task(name="mail", key="{request_id}", **{option: template})
    task = declare(lambda mail, request_id=None: None)
    with jobs.testing() as recorded:
        for to in "ada", "bob", "bob":
            task.enqueue({"to": to, "id": None})
        for _ in range(2):
            task.enqueue({"to": "ada", "id": "None"}, 0)
    assert [call.key for call in recorded.calls] == [b"None"] * (count - 1) + [b"0"]
    assert len(caplog.messages) == warnings


@pytest.mark.parametrize(
    ("options", "count"), [({"unique": "{team}"}, 1), ({"dedup_id": "digest-{team}"}, 1), ({"dedup_id": "{team}"}, 2)]
)
def test_none_is_a_value_in_a_call_that_passes_nothing_else(options, count):
    jobs = Jobs()
    task = jobs.task(name="digest", **options)(lambda team=None: None)
    with jobs.testing() as recorded:
        task.enqueue()
        task.enqueue(None)
    assert len(recorded.calls) == count


@pytest.mark.parametrize("option", ["dedup_id", "unique"])
def test_none_for_another_parameter_makes_another_call(option):
    jobs = Jobs()
    declare = jobs.task(name="export", **{option: "export-{request_id}"})
    task = declare(lambda request_id=None, limit=10, days=7: None)
    with jobs.testing() as recorded:
        task.enqueue()
        task.enqueue(None, None)
        task.enqueue(days=None)
    assert len(recorded.calls) == 3


def test_none_as_the_value_of_a_dedup_id_gets_a_warning(caplog):
    jobs = Jobs()
    task = jobs.task(name="sync", dedup_id="sync-{request_id}")(lambda request_id=None: None)
    with jobs.testing():
        task.enqueue()
        task.enqueue()
    [warning] = caplog.messages
    assert "are duplicates" in warning
