"""A unique job absorbs only the calls whose work it does: on a node, and in the testing mode."""

import enum
import time
from contextlib import nullcontext
from dataclasses import make_dataclass

import jobs_world as world
import pytest

from raftq.errors import InvalidCall
from raftq.jobs.calls.format import scoped_dedup_id
from raftq.jobs.unique import UniqueSender

cluster, client, prefix = world.cluster, world.client, world.prefix
create, jobs = world.create, world.jobs

pytestmark = pytest.mark.cluster
HOUR = 3600


def declare(jobs, name="sync", **options):
    return jobs.task(name=name, **options)(lambda account, part=None: None)


def send(jobs, calls, *, is_batch=False, keyword=None):
    """Return the id of each call's job. With a `keyword`, each call passes its one argument by that."""
    calls = [(task, [], {keyword: args[0]}) if keyword else (task, args, {}) for task, *args in calls]
    if not is_batch:
        return [task.enqueue(*args, **kwargs).id for task, args, kwargs in calls]
    with jobs.batch() as batch:
        for task, args, kwargs in calls:
            batch.add(task, *args, **kwargs)
    return [job.id for job in batch.jobs]


@pytest.fixture(params=["node", "node batch", "testing", "testing batch"])
def originals(request):
    def originals(jobs, calls, keyword=None):
        """Return for each call the position of the first one that has its job."""
        with jobs.testing() if "testing" in request.param else nullcontext():
            ids = send(jobs, calls, is_batch="batch" in request.param, keyword=keyword)
        return list(map(ids.index, ids))

    return originals


def test_calls_for_different_times_each_gather_in_their_own_job(jobs, originals):
    now = declare(jobs, unique="{account}")
    noon = time.time() + 5 * HOUR
    tasks = [now.using(delay="1d"), now, now.using(delay="1h")]
    tasks += [now.using(deliver_at=noon), now.using(deliver_at=noon + 1)]
    calls = [(task, 7) for task in [*tasks, *tasks, now.using(deliver_at=noon - 6 * HOUR)]]
    assert originals(jobs, calls) == [0, 1, 2, 3, 4] * 2 + [1]


def test_an_urgent_call_does_not_wait_with_a_lower_priority(jobs, originals):
    task = declare(jobs, unique="{account}")
    calls = [(task.using(priority=priority), 7) for priority in (0, 90, 90, 50)]
    assert originals(jobs, calls) == [0, 1, 1, 1]


def test_the_delay_of_a_queue_gathers_calls(create, originals):
    jobs = create(queue_options={"delay": "1h"})
    task = declare(jobs, unique="{account}")
    assert originals(jobs, [(task, 7), (task, 7), (task.using(delay="1m"), 7)]) == [0, 0, 2]


@pytest.mark.parametrize("rival", ["declared", "given", "remote"])
def test_no_call_passes_another_task_with_its_key(jobs, originals, rival, caplog):
    total = declare(jobs, key="{account}", unique="{account}")
    book = {
        "declared": lambda: declare(jobs, "book", key="{account}"),
        "given": lambda: declare(jobs, "book").using(key=7),
        "remote": lambda: jobs.remote("book", key="{account}"),
    }[rival]()
    assert originals(jobs, [(book, 7), (total, 7)] * 2, keyword="account") == [0, 1, 2, 3]
    assert caplog.text.count("a queue of its own") == 1


@pytest.mark.parametrize("is_batch", [False, True])
def test_no_call_passes_a_task_that_only_another_sender_has(create, is_batch, caplog):
    jobs = create()
    total = declare(jobs, key="{account}", unique="{account}")
    book = declare(create(), "book").using(key="7")
    first = total.enqueue(7).id
    assert send(jobs, [(total, 7)], is_batch=is_batch) == [first]
    book.enqueue(7)
    assert send(jobs, [(total, 7)], is_batch=is_batch) != [first]
    assert "earlier job of book" in caplog.text


@pytest.mark.parametrize("is_batch", [False, True])
def test_no_call_passes_such_a_task_far_back_in_the_queue(create, is_batch):
    jobs = create()
    total = declare(jobs, key="{account}", unique="{account}")
    book = declare(create(), "book", key="{account}")
    first = total.enqueue(7).id
    book.enqueue(8)
    assert send(jobs, [(total, 7)], is_batch=is_batch) == [first]
    book.enqueue(7)
    for account in range(100, 140):
        book.enqueue(account)
    assert send(jobs, [(total, 7)], is_batch=is_batch) != [first]


def test_a_job_that_the_sender_cannot_decrypt_is_not_passed(create):
    def sender(*keys):
        return create(encryption_keys={"*": [bytes([key]) * 32 for key in keys]}, queue_options={"encrypted": True})

    total = declare(sender(1), key="{account}", unique="{account}")
    book = declare(sender(2, 1), "book", key="{account}")
    first = total.enqueue(7).id
    book.enqueue(8)
    assert total.enqueue(7).id == first
    book.enqueue(7)
    assert total.enqueue(7).id != first


def test_a_value_in_an_encrypted_queue_cannot_be_guessed_from_its_token(create, cluster, prefix):
    keys = {"*": b"k" * 32}
    first, second = (declare(create(encryption_keys=keys), unique="{account}") for _ in range(2))
    assert first.enqueue(7).id == second.enqueue(7).id != second.enqueue(8).id
    guess = scoped_dedup_id(b"7", queue_name="default", task_name="sync")
    assert guess == first._outgoing((7,), {}).unique
    with cluster.client(encryption_keys=keys) as reader:
        messages = reader.reader(f"{prefix}raftq-results", start="earliest", follow=False)
        tokens = [repr((each.key, dict(each.headers))) for each in messages]
    assert len(tokens) == 2
    assert guess not in "".join(tokens)


def test_a_later_search_also_covers_the_messages_before_an_earlier_one(create):
    jobs = create()
    total = declare(jobs, key="{account}", unique="{account}")
    first = total.enqueue(7).id
    declare(create(), "book", key="{account}").enqueue(7)
    assert total.enqueue(8).id == total.enqueue(8).id
    assert total.enqueue(7).id != first


@pytest.mark.parametrize("limit", ["_SEARCHED_MESSAGES_MAX", "_SEARCHED_BYTES_MAX"])
def test_a_job_too_far_back_to_check_is_replaced_once(create, monkeypatch, limit):
    monkeypatch.setattr(f"raftq.jobs.unique.{limit}", 5 if "MESSAGES" in limit else 1_500)
    total = declare(create(), key="{account}", unique="{account}")
    first = total.enqueue(7).id
    for account in range(100, 120):
        total.enqueue(account)
    second = total.enqueue(7).id
    assert second != first
    assert {total.enqueue(7).id for _ in range(10)} == {second}


def test_no_call_passes_another_value_with_its_key(jobs, originals):
    task = declare(jobs, key="{account}", unique="{part}")
    calls = [(7, 7), (7, 7), (7, 1), (7, 7), (8, 7), (7, 7), (7, None), (7, 7)]
    assert originals(jobs, [(task, *args) for args in calls]) == [0, 0, 2, 3, 4, 3, 6, 7]


def test_a_key_that_is_only_a_tenant_keeps_no_order(create, originals):
    jobs = create(queue_options={"fair": True})
    total = declare(jobs, key="{account}", unique="{account}")
    book = declare(jobs, "book", key="{account}")
    assert originals(jobs, [(total, 7), (book, 7), (total, 7)]) == [0, 1, 0]


def test_a_job_that_a_slow_sender_follows_is_not_its_keys_newest(create, monkeypatch):
    slow, fast = (declare(create(), key="{account}", unique="{part}") for _ in range(2))
    sent = []

    async def send_late(self, *arguments):
        monkeypatch.undo()
        sent.append(await fast.aenqueue(7, "fast"))
        return await self._send_with(*arguments)

    monkeypatch.setattr(UniqueSender, "_send_with", send_late)
    slow.enqueue(7, "slow")
    assert fast.enqueue(7, "fast").id != sent[0].id


@pytest.mark.parametrize(("pause", "is_absorbed"), [("5m", True), ("2h", False)])
def test_a_retrying_job_absorbs_unless_it_expires_first(create, client, prefix, pause, is_absorbed):
    task = declare(create(queue_options={"message_ttl": "1h"}), unique="{account}")
    first = task.using(delay="1ms").enqueue(7)
    client.nack(client.receive(f"{prefix}default", wait=30), delay=pause)
    assert (task.enqueue(7).id == first.id) == is_absorbed


def enqueue_typed(jobs, value, **options):
    def run(value: type(value)): ...

    return jobs.task(name="run", **options)(run).enqueue(value).id


def test_a_job_whose_class_has_changed_absorbs_no_call(create):
    old = make_dataclass("Order", [("id", int), ("note", str)])(7, "")
    new = make_dataclass("Order", [("id", int)])(7)
    ids = [enqueue_typed(create(), each, unique="{value.id}") for each in (old, old, new, new)]
    assert list(map(ids.index, ids)) == [0, 0, 2, 2]


OldAction = enum.IntEnum("Action", "CREATE REMIND")
NewAction = enum.IntEnum("Action", "CREATE DELETE REMIND")
Color = enum.Enum("Color", "RED GREEN")
Step = make_dataclass("Step", [("kind", OldAction)])
Paint = make_dataclass("Paint", [("color", Color)])


@pytest.mark.parametrize("option", ["unique", "dedup_id"])
@pytest.mark.parametrize(
    ("default", "template"),
    [
        (OldAction.REMIND, "{user}-{action}"),
        (OldAction.REMIND, lambda user, action=OldAction.REMIND: action),
        (Step(OldAction.REMIND), "{action}"),
        (Step(OldAction.REMIND), "{action.kind}"),
        (Paint(Color.RED), "{action}"),
    ],
)
def test_the_number_of_a_member_is_refused_in_an_id(jobs, originals, option, default, template):
    def act(user, action: type(default) = default): ...

    task = jobs.task(name="act", **{option: template})(act)
    for args in (7,), (7, default):
        with pytest.raises(InvalidCall, match=r"\.name.*\.value"):
            originals(jobs, [(task, *args)])


@pytest.mark.parametrize("option", ["unique", "dedup_id"])
def test_a_member_that_takes_over_a_number_is_no_duplicate_by_its_name(create, option):
    members = OldAction.REMIND, OldAction.REMIND, NewAction.DELETE, NewAction.DELETE
    ids = [enqueue_typed(create(), each, **{option: "{value.name}"}) for each in members]
    assert list(map(ids.index, ids)) == [0, 0, 2, 2]


def test_an_enum_may_be_in_a_key_outside_the_id_or_in_it_by_its_value(jobs, originals):
    @jobs.task(name="act", key="{action}", dedup_id="{action.value}-{color}")
    def act(action: OldAction, color: Color, other: OldAction): ...

    calls = [(act, OldAction.CREATE, color, other) for color in Color for other in OldAction]
    assert originals(jobs, calls) == [0, 0, 2, 2]
