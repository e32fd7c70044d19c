"""A unique job absorbs only the calls whose work it does: on a node, and in the testing mode."""

import enum
import time
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import make_dataclass
from unittest.mock import patch

import jobs_world as world
import pytest

from raftq.client.reading.requests import QueueReads
from raftq.jobs.unique import UniqueSender

cluster, client, prefix = world.cluster, world.client, world.prefix
create, jobs = world.create, world.jobs

pytestmark = pytest.mark.cluster
HOUR = 3600


def declare(jobs, name="sync", **options):
    return jobs.task(name=name, **options)(lambda account, part=None: None)


def send(jobs, calls, *, is_batch=False):
    """Return the id of each call's job."""
    if not is_batch:
        return [task.enqueue(*args).id for task, *args in calls]
    with jobs.batch() as batch:
        for task, *args in calls:
            batch.add(task, *args)
    return [job.id for job in batch.jobs]


@pytest.fixture(params=["node", "node batch", "testing", "testing batch"])
def originals(request):
    def originals(jobs, calls):
        """Return for each call the position of the first one that has its job."""
        with jobs.testing() if "testing" in request.param else nullcontext():
            ids = send(jobs, calls, is_batch="batch" in request.param)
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
        "remote": lambda: jobs.remote("book", key="{0}"),
    }[rival]()
    assert originals(jobs, [(book, 7), (total, 7)] * 2) == [0, 1, 2, 3]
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


def enqueue_typed(jobs, value, *, is_batch=False, is_remote=False, **options):
    def run(value: type(value)): ...

    task = jobs.remote("run", **options) if is_remote else jobs.task(name="run", **options)(run)
    return send(jobs, [(task, value)], is_batch=is_batch)[0]


def test_a_job_whose_class_has_changed_absorbs_no_call(create):
    old = make_dataclass("Order", [("id", int), ("note", str)])(7, "")
    new = make_dataclass("Order", [("id", int)])(7)
    ids = [enqueue_typed(create(), each, unique="{value.id}") for each in (old, old, new, new)]
    assert list(map(ids.index, ids)) == [0, 0, 2, 2]


OldAction = enum.IntEnum("Action", "CREATE REMIND")
NewAction = enum.IntEnum("Action", "CREATE DELETE REMIND")


@pytest.mark.parametrize("is_remote", [False, True])
@pytest.mark.parametrize("is_batch", [False, True])
@pytest.mark.parametrize("option", ["unique", "dedup_id"])
def test_a_member_that_takes_over_a_number_is_no_duplicate(create, option, is_batch, is_remote):
    members = OldAction.REMIND, OldAction.REMIND, NewAction.DELETE, NewAction.DELETE
    options = {option: "{0}", "is_batch": is_batch, "is_remote": is_remote}
    ids = [enqueue_typed(create(), each, **options) for each in members]
    assert list(map(ids.index, ids)) == [0, 0, 2, 2]


@pytest.mark.parametrize("is_remote", [False, True])
def test_a_member_that_keeps_its_number_keeps_its_id(create, is_remote):
    first = enqueue_typed(create(), OldAction.CREATE, dedup_id="{0}", is_remote=is_remote)
    assert enqueue_typed(create(), NewAction.CREATE, dedup_id="{0}", is_remote=is_remote) == first


def test_a_number_is_also_taken_over_in_a_renamed_enum(create):
    same = enum.IntEnum("Step", "CREATE REMIND")
    changed = enum.IntEnum("Step", "CREATE DELETE REMIND")
    members = OldAction.REMIND, same.REMIND, changed.DELETE, changed.DELETE
    ids = [enqueue_typed(create(), each, dedup_id="{value}") for each in members]
    assert list(map(ids.index, ids)) == [0, 0, 2, 2]


@pytest.mark.parametrize("is_batch", [False, True])
def test_a_number_is_also_taken_over_from_or_by_a_default(create, is_batch):
    def enqueue(default, *args):
        def act(user, action: type(default) = default): ...

        jobs = create()
        task = jobs.task(name="act", dedup_id="{user}-{action}")(act)
        return send(jobs, [(task, *args)], is_batch=is_batch)[0]

    first = enqueue(OldAction.REMIND, 7)
    assert enqueue(OldAction.REMIND, 7) == enqueue(OldAction.REMIND, 7, OldAction.REMIND) == first
    assert enqueue(NewAction.REMIND, 7, NewAction.DELETE) != first
    second = enqueue(OldAction.CREATE, 8, OldAction.REMIND)
    assert enqueue(NewAction.DELETE, 8) == enqueue(NewAction.DELETE, 8) != second


def with_default(jobs, default, dedup_id):
    def act(user, action: type(default) = default): ...

    return jobs.task(name="act", dedup_id=dedup_id)(act)


def test_a_call_that_spells_out_its_default_is_a_duplicate_although_json_changes_it(jobs):
    task = with_default(jobs, OldAction.REMIND, "{user}-{action}")
    assert task.enqueue((7, 8)).id == task.enqueue((7, 8), OldAction.REMIND).id


@pytest.mark.parametrize("annotation", [Sequence[OldAction], tuple])
def test_a_call_is_a_duplicate_although_json_changes_the_default_itself(jobs, annotation):
    usual = (OldAction.REMIND,)

    @jobs.task(name="act", dedup_id="{user}-{actions}")
    def act(user, actions: annotation = usual): ...

    assert act.enqueue(7).id == act.enqueue(7, usual).id
    assert act.enqueue(8, usual).id == act.enqueue(8).id


@pytest.mark.parametrize("is_batch", [False, True])
def test_each_member_that_takes_over_a_number_gets_one_job(create, is_batch):
    newest = enum.IntEnum("Action", "CREATE ARCHIVE DELETE REMIND")
    ids = []
    for member in OldAction.REMIND, NewAction.DELETE, newest.ARCHIVE:
        jobs = create()
        task = with_default(jobs, member, "{user}-{action}")
        ids += send(jobs, [(task, 7, member), (task, 7)], is_batch=is_batch)
    assert list(map(ids.index, ids)) == [0, 0, 2, 2, 4, 4]


@pytest.mark.parametrize("is_function", [False, True])
def test_a_number_is_also_taken_over_inside_a_default(create, is_function):
    def version(member):
        step = make_dataclass("Step", [("kind", type(member))])(member)
        dedup_id = (lambda user, action=step: action.kind) if is_function else "{action.kind}"
        return with_default(create(), step, dedup_id), step

    old, remind = version(OldAction.REMIND)
    new, _ = version(NewAction.DELETE)
    assert old.enqueue(7, remind).id == old.enqueue(7).id != new.enqueue(7).id


def test_a_number_is_also_taken_over_in_a_moved_parameter(create):
    def before(user, action: OldAction): ...

    def after(user, note="", action: NewAction = NewAction.CREATE): ...

    old, new = (create().task(name="act", dedup_id="{action}")(each) for each in (before, after))
    assert old.enqueue(7, OldAction.REMIND).id != new.enqueue(7, "", NewAction.DELETE).id


def test_a_number_is_also_taken_over_in_the_remote_namesake_of_a_task(jobs):
    jobs.task(name="act", dedup_id="{user}")(lambda user, action: None)
    remote = jobs.remote("act", queue="other", dedup_id="{1}")
    assert remote.enqueue(7, OldAction.REMIND).id != remote.enqueue(7, NewAction.DELETE).id


def test_a_repeated_batch_reads_its_originals_together(jobs):
    @jobs.task(name="act", dedup_id="{number}-{action}")
    def act(number: int, action: OldAction):
        pass

    calls = [(act, number, OldAction.REMIND) for number in range(100)]
    ids = send(jobs, calls, is_batch=True)
    read = QueueReads.raw_read
    with patch.object(QueueReads, "raw_read", autospec=True, side_effect=read) as reads:
        assert send(jobs, calls[::-1], is_batch=True) == ids[::-1]
    assert 0 < reads.call_count < 10


@pytest.mark.parametrize("is_remote", [False, True])
def test_a_changed_enum_outside_the_dedup_id_repeats_no_job(create, is_remote):
    def enqueue(method):
        def charge(order, paid_by: method):
            pass

        jobs = create()
        if is_remote:
            return jobs.remote("charge", dedup_id="{0}").enqueue(7, method(1))
        return jobs.task(name="charge", dedup_id="{order}")(charge).enqueue(7, method(1))

    first = enqueue(enum.IntEnum("Method", "CARD BANK"))
    assert enqueue(enum.IntEnum("Method", "CREDIT_CARD BANK")).id == first.id
