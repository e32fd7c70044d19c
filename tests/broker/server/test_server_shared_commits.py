"""Concurrent transactions of one client share commits, and each has the outcome that it would have alone.

The first of several concurrent calls is sent by itself. Those after it are the members of one commit.
"""

import asyncio
from copy import copy
from functools import partial

import pytest
from support.secured_world import SecuredWorld

from raftq import (
    AccessDenied,
    Busy,
    Conflict,
    ConnectionFailed,
    InvalidArgument,
    MessageTooLarge,
    QueueFull,
    Receipts,
    SessionExpired,
    StorageFull,
    Throttled,
    Timeout,
    TransactionAborted,
)
from raftq.base.limits import DISK_RESERVE_BYTES, KIB, MAX_TRANSACTION_BATCHES, SESSION_REPLIES
from raftq.base.wire.frames import FrameKind
from raftq.base.wire.requests import decode_commit
from raftq.broker.metadata.queue_lifecycle import ONE_NUMBER
from raftq.client.ledger import LedgerReader, digest_of
from raftq.client.transport.group_session import GroupSession


class Pipeline:
    """A client with two colocated queues. It records the client's commits, and can disturb shared ones."""

    def __init__(self, world, client, name, monkeypatch):
        self.world = world
        self.client = client
        self.source = f"{name}-in"
        self.sink = f"{name}-out"
        self.commits = []
        self.disturbances = []
        """Each replaces one attempt of a shared commit, and gets a function that makes it."""
        exchange = GroupSession._exchange

        async def observed(session, connection, kind, parts, *rest):
            def attempt():
                return exchange(session, connection, kind, parts, *rest)

            if kind == FrameKind.COMMIT:
                commit = decode_commit(memoryview(b"".join(parts)))
                acked = [item.stop - item.start for acks in commit.acks for item in acks.items]
                self.commits.append(sum(acked))
                is_shared = sum(acked) > 1 if acked else len(self.commits) > 1
                if is_shared and self.disturbances:
                    return await self.disturbances.pop(0)(attempt)
            return await attempt()

        monkeypatch.setattr(GroupSession, "_exchange", observed)

    async def look_up_sink(self):
        """Otherwise each transaction would look it up, and they would reach their commits one by one."""
        await self.client._router.queue(self.sink, 5)

    async def jobs(self, count, **options):
        await self.client.send_many(self.source, numbers(*range(count)), **options)
        jobs = []
        while len(jobs) < count:
            jobs += await self.client.receive(self.source, max_messages=count, wait=5)
        return jobs

    async def forward(self, job, *bodies, **options):
        async with self.client.transaction() as transaction:
            for body in bodies or [job.body]:
                await transaction.send(self.sink, body, **options)
            await transaction.ack(job)
        return transaction.receipts

    def start(self, jobs):
        return [asyncio.create_task(self.forward(job)) for job in jobs]

    async def output(self):
        reader = self.client.reader(self.sink, follow=False, skip_duplicates=False)
        return [message.body async for message in reader]

    async def unsettled(self):
        return (await self.client.describe_queue(self.source)).depth


def with_pipeline(partitions=1, **sink_options):
    def decorate(scenario):
        def test(world, monkeypatch):
            async def run(client):
                pipeline = Pipeline(world, client, scenario.__name__[-60:], monkeypatch)
                await client.create_queue(pipeline.source, partitions=partitions)
                await client.create_queue(
                    pipeline.sink, partitions=partitions, colocate_with=pipeline.source, **sink_options
                )
                await pipeline.look_up_sink()
                await scenario(pipeline)

            world.carry_out(run, timeout=5)

        return test

    return decorate


def numbers(*values):
    return [b"%d" % value for value in values]


def outcomes(calls):
    return asyncio.gather(*calls, return_exceptions=True)


async def kinds(calls):
    return list(map(type, await outcomes(calls)))


def refuse(error):
    async def disturbance(_attempt):
        raise error

    return disturbance


async def lose_response(attempt):
    await attempt()
    raise Timeout


@with_pipeline()
async def test_concurrent_transactions_share_a_commit_in_their_order(pipeline):
    jobs = await pipeline.jobs(64)
    receipts = await asyncio.gather(*pipeline.start(jobs))
    assert pipeline.commits == [1, 63]
    assert [[each.offset for each in own] for own in receipts] == [[at] for at in range(64)]
    assert await pipeline.output() == numbers(*range(64))
    assert await pipeline.unsettled() == 0


@with_pipeline()
async def test_transactions_that_receive_share_too(pipeline):
    async def work():
        async with pipeline.client.transaction() as transaction:
            first, _ = await transaction.receive(pipeline.source, max_messages=2)
            await transaction.send(pipeline.sink, first.body)
            await first.ack()
            await together.wait()

    together = asyncio.Barrier(4)
    await pipeline.client.send_many(pipeline.source, numbers(*range(8)))
    await asyncio.gather(*[work() for _ in range(4)])
    assert pipeline.commits == [1, 3]
    left = await pipeline.client.receive(pipeline.source, max_messages=8)
    assert sorted((each.body, each.failures) for each in left) == [(body, 0) for body in numbers(1, 3, 5, 7)]


@with_pipeline(index_keys=True, retain="log")
async def test_each_member_has_its_own_receipts(pipeline):
    async def work(job, count):
        async with pipeline.client.transaction() as transaction:
            for number in range(count):
                # Another delay begins another batch.
                await transaction.send(pipeline.sink, job.body, key=b"k", delay=number // 2)
                await transaction.send(pipeline.source, job.body)
            await transaction.ack(job)
        return transaction.receipts

    jobs = await pipeline.jobs(4)
    counts = (1, 3, 1, 2)
    receipts = await asyncio.gather(*map(work, jobs, counts))
    assert pipeline.commits == [1, 3]
    assert [[each.offset for each in own] for own in receipts] == [[0, 4], [1, 5, 2, 6, 3, 7], [4, 8], [5, 9, 6, 10]]
    assert [own[0].version for own in receipts] == [0, 3, 4, 6]
    assert [own[0].sent_batch.base_offset for own in receipts] == [0, 1, 4, 4]
    assert all(own[0].queue_id != own[1].queue_id for own in receipts)
    statuses = await pipeline.client.message_status(pipeline.sink, receipts[3][::2])
    assert [status.state for status in statuses] == ["ready", "ready"]


def test_the_ledger_has_each_message_of_a_shared_commit_once(world, monkeypatch, tmp_path):
    async def run(client):
        pipeline = Pipeline(world, client, "ledger", monkeypatch)
        await client.create_queue(pipeline.source)
        await client.create_queue(pipeline.sink, colocate_with=pipeline.source)
        await pipeline.look_up_sink()
        jobs = await pipeline.jobs(4)
        await client.ack(jobs[2])
        await outcomes(pipeline.start(jobs))

    world.carry_out(run, ledger=tmp_path / "ledger")
    _, *rows = LedgerReader(tmp_path / "ledger")
    assert [(row["base_offset"], row["count"], row["digest"]) for row in rows] == [
        (0, 1, digest_of(numbers(0))),
        (1, 2, digest_of(numbers(1, 3))),
    ]


@with_pipeline()
async def test_a_stale_ack_aborts_only_its_transaction(pipeline):
    jobs = await pipeline.jobs(6)
    await pipeline.client.nack([jobs[2], jobs[4]], delay=60)
    for job in (jobs[2], jobs[4]):
        job.source.withdraw_claim(job.offset)  # As after an expiry, only the group knows.
    results = await outcomes(pipeline.start(jobs))
    for stale in (2, 4):
        assert type(results[stale]) is TransactionAborted
        assert results[stale].failed == (jobs[stale].receipt,)
    assert await pipeline.output() == numbers(0, 1, 3, 5)
    assert sorted(pipeline.commits) == [1, 1, 1, 3, 5]


@with_pipeline()
async def test_of_two_acks_of_one_message_the_first_commits(pipeline):
    for same in (lambda job: job, copy):
        lone, job, other = await pipeline.jobs(3)
        results = await kinds(pipeline.start([lone, job, same(job), other]))
        assert results == [Receipts, Receipts, TransactionAborted, Receipts]
    assert sorted(await pipeline.output()) == numbers(0, 0, 1, 1, 2, 2)


@with_pipeline(index_keys=True, retain="log")
async def test_conditions_are_judged_as_if_each_transaction_were_alone(pipeline):
    async def write(key, version):
        async with pipeline.client.transaction() as transaction:
            await transaction.append(pipeline.sink, [key], keys=key, expected_versions={key: version})
        return transaction.receipts

    results = await outcomes(write(key, None) for key in (b"a", b"b", b"c", b"b", b"d"))
    assert results[1][0].index == results[2][0].index
    assert results[3].versions == {b"b": 1}
    results = await outcomes([write(b"a", 0), write(b"b", 1), write(b"c", 9), write(b"d", 3)])
    assert list(map(type, results)) == [Receipts, Receipts, Conflict, Receipts]
    assert results[2].versions == {b"c": 2}
    assert await pipeline.output() == [b"a", b"b", b"c", b"d", b"a", b"b", b"d"]


@with_pipeline(max_messages=4)
async def test_transactions_that_fit_into_a_full_queue_do_not_wait_for_the_others(pipeline):
    lone, first, large, last = await pipeline.jobs(4)
    calls = pipeline.start([lone, first])
    calls.append(asyncio.create_task(pipeline.forward(large, *[b"x"] * 3)))
    calls += pipeline.start([last])
    await asyncio.sleep(0.1)
    assert [call.done() for call in calls] == [True, True, False, True]
    _, _, full, _ = await outcomes(calls)
    assert (type(full), full.outcome) == (QueueFull, "not_applied")


@with_pipeline(max_messages=3)
async def test_a_full_queue_splits_a_commit_only_after_fencing_a_delayed_attempt(pipeline):
    delayed = []

    async def delay(attempt):
        delayed.append(attempt)
        raise Timeout

    pipeline.disturbances = [delay]
    results = await outcomes(pipeline.start(await pipeline.jobs(4)))
    assert list(map(type, results)) == [Receipts, Receipts, Receipts, QueueFull]
    assert results[3].outcome == "not_applied"
    with pytest.raises(SessionExpired):
        await delayed[0]()


@with_pipeline(max_messages=5)
async def test_a_client_drains_the_full_queue_for_which_its_transactions_wait(pipeline):
    count = 2 * SESSION_REPLIES
    calls = pipeline.start(await pipeline.jobs(count))
    await asyncio.sleep(0.1)
    await pipeline.client.ack(await pipeline.client.receive(pipeline.sink, max_messages=5))
    assert sum(call.done() for call in calls) <= 10
    await pipeline.client.update_queue(pipeline.sink, max_messages=count)
    assert await kinds(calls) == [Receipts] * count


@pytest.mark.parametrize(
    "refusals",
    [[QueueFull], [Throttled], [StorageFull], [Busy], [Timeout, QueueFull]],
    ids=lambda refusals: "-".join(each.__name__ for each in refusals),
)
def test_a_commit_that_is_being_refused_holds_up_no_other_call(world, monkeypatch, refusals):
    async def scenario(pipeline):
        first, second, *others = await pipeline.jobs(2 + 2 * SESSION_REPLIES)
        pipeline.disturbances = [refuse(kind()) for kind in refusals + refusals[-1:] * 1_000]
        refused = asyncio.create_task(forward_both(pipeline, first, second))
        await asyncio.sleep(0.1)
        for job in others:
            await pipeline.client.ack(job)
        assert not refused.done()
        pipeline.disturbances.clear()
        await refused
        assert await pipeline.output() == [b"both"]

    async def forward_both(pipeline, *jobs):
        async with pipeline.client.transaction() as transaction:
            await transaction.send(pipeline.sink, b"both")
            await transaction.ack(jobs)

    scenario.__name__ = "-".join(["refused", *(kind.__name__ for kind in refusals)])
    with_pipeline()(scenario)(world, monkeypatch)


@with_pipeline()
async def test_an_invalid_message_fails_only_its_transaction(pipeline):
    jobs = await pipeline.jobs(5)
    calls = [pipeline.forward(job) for job in jobs[:3]]
    calls += [pipeline.forward(jobs[3], dedup_id="refused"), pipeline.forward(jobs[4], b"large")]
    outdated = await pipeline.client._router.queue(pipeline.sink, 5)
    await pipeline.client.update_queue(pipeline.sink, max_message_bytes=2)
    await asyncio.sleep(0.5)
    pipeline.client._router._queues[pipeline.sink] = outdated
    assert await kinds(calls) == [*[Receipts] * 3, InvalidArgument, MessageTooLarge]
    assert pipeline.commits[:2] == [1, 4]
    assert await pipeline.output() == numbers(0, 1, 2)


@with_pipeline()
async def test_an_invalid_message_fails_only_its_transaction_after_a_lost_attempt(pipeline):
    async def delay(attempt):
        delayed.append(attempt)
        raise Timeout

    delayed = []
    for is_moved in (False, True):
        *valid, invalid = await pipeline.jobs(4)
        if is_moved:
            group = invalid.receipt.group % 3 + 1
            await pipeline.client.cluster.move_partition(pipeline.source, 0, group=group)
        pipeline.disturbances = [delay]
        calls = [*map(pipeline.forward, valid), pipeline.forward(invalid, dedup_id="refused")]
        *receipts, error = await outcomes(calls)
        assert list(map(type, receipts)) == [Receipts] * 3
        assert (type(error), error.outcome) == (InvalidArgument, "not_applied")
        await pipeline.client.ack(invalid)
    assert len(delayed) == 2
    assert sorted(await pipeline.output()) == numbers(0, 0, 1, 1, 2, 2)


@with_pipeline()
async def test_a_refused_repeat_neither_hides_nor_repeats_an_applied_commit(pipeline):
    for is_moved in (False, True):
        jobs = await pipeline.jobs(4)
        if is_moved:
            group = jobs[0].receipt.group % 3 + 1
            await pipeline.client.cluster.move_partition(pipeline.source, 0, group=group)
        # A node checks `max_message_bytes`, which may have been lowered, before it looks for the number.
        pipeline.disturbances = [lose_response, refuse(MessageTooLarge())]
        receipts = await asyncio.gather(*pipeline.start(jobs))
        output = await pipeline.output()
        assert [output[own[0].offset] for own in receipts] == numbers(0, 1, 2, 3)
    assert len(output) == 8


@with_pipeline()
async def test_a_refused_repeat_splits_a_commit_only_after_fencing_a_delayed_attempt(pipeline):
    async def delay(attempt):
        delayed.append(attempt)
        raise Timeout

    delayed = []
    pipeline.disturbances = [delay, refuse(MessageTooLarge())]
    await asyncio.gather(*pipeline.start(await pipeline.jobs(4)))
    with pytest.raises(SessionExpired):
        await delayed[0]()


@with_pipeline()
async def test_appends_are_stored_once_after_a_refused_repeat(pipeline):
    for first_attempt in (lose_response, refuse(Timeout())):
        pipeline.commits.clear()
        pipeline.disturbances = [first_attempt, refuse(MessageTooLarge())]
        calls = [pipeline.client.append(pipeline.sink, [body]) for body in numbers(0, 1, 2)]
        receipts = await asyncio.gather(*calls)
        assert not pipeline.disturbances
    assert [own[0].offset for own in receipts] == [3, 4, 5]
    assert await pipeline.output() == numbers(0, 1, 2, 0, 1, 2)


@with_pipeline()
async def test_a_transaction_that_was_left_empty_commits_its_sends_when_entered_again(pipeline):
    [job] = await pipeline.jobs(1)
    transaction = pipeline.client.transaction()
    async with transaction:
        pass
    async with transaction:
        await transaction.send(pipeline.sink, job.body)
        await transaction.ack(job)
    assert await pipeline.output() == numbers(0)


@with_pipeline()
async def test_headers_count_towards_the_size_of_a_shared_commit(pipeline):
    headers = {"large": bytes(60 * KIB)}
    await asyncio.gather(*[pipeline.forward(job, headers=headers) for job in await pipeline.jobs(7)])
    assert pipeline.commits == [1, 4, 2]


@with_pipeline()
async def test_small_appends_do_not_wait_for_a_large_one(pipeline):
    append = partial(pipeline.client.append, pipeline.sink)
    large_headers = {"large": bytes(60 * KIB)}
    for large in (append([bytes(300 * KIB)]), append([b""] * 5, headers=large_headers)):
        _, first, second, last = await asyncio.gather(*[append([b""]) for _ in range(3)], large)
        assert first[0].sent_batch == second[0].sent_batch != last[0].sent_batch


@with_pipeline()
async def test_a_shared_commit_stays_within_the_limits_of_an_entry(pipeline):
    jobs = await pipeline.jobs(8)
    await asyncio.gather(*[pipeline.forward(job, bytes(100 * KIB)) for job in jobs[:4]])
    many = [b""] * (MAX_TRANSACTION_BATCHES // 3)
    await asyncio.gather(*[pipeline.forward(job, *many) for job in jobs[4:]])
    assert pipeline.commits == [1, 2, 1, 1, 2, 1]


@with_pipeline()
async def test_an_overloaded_or_throttling_node_gets_each_member_alone(pipeline):
    for refusal in (Busy(), Throttled()):
        pipeline.disturbances = [refuse(refusal)]
        await asyncio.gather(*pipeline.start(await pipeline.jobs(3)))
    assert pipeline.commits == [1, 2, 1, 1] * 2


@with_pipeline()
async def test_a_shared_commit_with_an_unknown_outcome_is_repeated_whole(pipeline):
    pipeline.disturbances = [lose_response, refuse(Busy()), refuse(Throttled())]
    await asyncio.gather(*pipeline.start(await pipeline.jobs(4)))
    assert pipeline.commits == [1, 3, 3, 3, 3]
    assert await pipeline.output() == numbers(0, 1, 2, 3)


@with_pipeline()
async def test_every_member_learns_that_the_outcome_is_unknown_after_its_timeout(pipeline):
    async def timed(job, start):
        await asyncio.sleep(start)
        began = loop.time()
        [result] = await outcomes([pipeline.forward(job)])
        return result, loop.time() - began

    async def hold(attempt):
        await asyncio.sleep(0.04)
        return await attempt()

    async def respond_never(_attempt):
        await asyncio.sleep(5)
        raise Timeout

    loop = asyncio.get_running_loop()
    jobs = await pipeline.jobs(5)
    pipeline.disturbances = [hold, respond_never]
    *_, older, younger = await asyncio.gather(*map(timed, jobs, (0, 0, 0, 0.01, 0.03)))
    assert pipeline.commits == [1, 2, 2]
    for error, seconds in (older, younger):
        assert (type(error), error.outcome) == (Timeout, "unknown")
        assert 5 <= seconds < 5.06
    assert older[0] is not younger[0]


@with_pipeline()
async def test_a_member_that_is_cancelled_before_the_send_is_requeued(pipeline):
    async def work():
        async with pipeline.client.transaction() as transaction:
            [job] = await transaction.receive(pipeline.source)
            await transaction.send(pipeline.sink, job.body)
            await job.ack()
            others.extend(pipeline.start(jobs))
            await asyncio.sleep(0)
            asyncio.get_running_loop().call_soon(asyncio.current_task().cancel)

    async def hold(attempt):
        await asyncio.sleep(0.02)
        return await attempt()

    others = []
    jobs = await pipeline.jobs(3)
    await pipeline.client.send(pipeline.source, b"cancelled")
    pipeline.disturbances = [hold]
    assert await kinds([work()]) == [asyncio.CancelledError]
    await asyncio.gather(*others)
    assert await pipeline.output() == numbers(0, 1, 2)
    [job] = await pipeline.client.receive(pipeline.source, wait=0.5)
    assert (job.body, job.failures) == (b"cancelled", 0)


@with_pipeline()
async def test_a_cancelled_member_is_left_out_of_a_retry_unless_it_may_be_applied(pipeline):
    calls = []
    for failure, commits in ((ConnectionFailed(), [1, 3, 2]), (Timeout(), [1, 3, 3])):

        async def cancel_and_fail(_attempt, failure=failure):
            calls[2].cancel()
            raise failure

        pipeline.commits.clear()
        pipeline.disturbances = [cancel_and_fail]
        calls[:] = pipeline.start(await pipeline.jobs(4))
        assert await kinds(calls) == [Receipts, Receipts, asyncio.CancelledError, Receipts]
        assert pipeline.commits == commits
    assert await pipeline.output() == numbers(0, 1, 3, 0, 1, 2, 3)


@with_pipeline()
async def test_the_messages_of_an_expired_session_abort_only_their_transactions(pipeline):
    old = await pipeline.jobs(3)
    session = pipeline.client._sessions.of(old[0].receipt.group)
    session._replace(session.id)
    new = await pipeline.jobs(3)
    results = await outcomes(pipeline.start(old + new))
    assert [error.failed for error in results[:3]] == [(job.receipt,) for job in old]
    assert list(map(type, results[3:])) == [Receipts] * 3


@with_pipeline()
async def test_a_shared_commit_follows_a_move(pipeline):
    jobs = await pipeline.jobs(4)
    group = jobs[0].receipt.group % 3 + 1
    await pipeline.client.cluster.move_partition(pipeline.source, 0, group=group)
    receipts = await asyncio.gather(*pipeline.start(jobs))
    assert {own[0].group for own in receipts} == {group}
    assert len({own[0].index for own in receipts[1:]}) == 1
    assert sorted(await pipeline.output()) == numbers(0, 1, 2, 3)


@with_pipeline(partitions=6)
async def test_sharing_ties_no_partitions_together(pipeline):
    jobs = await pipeline.jobs(48, keys=numbers(*range(48)))
    receipts = await asyncio.gather(*[pipeline.forward(job, key=job.key) for job in jobs])
    assert len(pipeline.commits) == 12
    assert [own[0].partition for own in receipts] == [job.partition for job in jobs]
    await asyncio.sleep(1)
    use = pipeline.world.group("n1", 0).machine.transaction_use
    assert use[receipts[0][0].queue_id].reach == ONE_NUMBER


def test_a_denied_or_throttled_queue_holds_up_no_other_transaction():
    async def prepare(admin):
        for queue in ("open", "secret", "open-slow"):
            await admin.create_queue(queue)
        await admin.set_quota(queue="open-slow", messages_per_second=1)
        await admin.send_many("open-slow", [b""] * 100)
        await asyncio.sleep(1)

    async def send(client, queue):
        async with client.transaction() as transaction:
            await transaction.send(queue, b"")
        return transaction.receipts

    async def send_to_all(client):
        return await kinds(send(client, queue) for queue in ("open", "secret", "open-slow") * 3)

    with SecuredWorld("n1", groups=1) as world:
        world.add_user("alice", send="open*", receive="secret")
        world.call(prepare)
        assert world.call(send_to_all, "alice", timeout=2) == [Receipts, AccessDenied, Throttled] * 3


@pytest.mark.parametrize("is_applied", [True, False], ids=["response-lost", "request-lost"])
@pytest.mark.parametrize("has_acks", [True, False], ids=["transaction", "append"])
@pytest.mark.parametrize("limit", [Throttled, StorageFull])
def test_a_limit_does_not_hide_the_outcome_of_a_lost_attempt(monkeypatch, limit, has_acks, is_applied):
    exchange = GroupSession._exchange
    is_lost = asyncio.Event()

    async def reach_limit():
        if limit is Throttled:
            await admin.send("out", bytes(2 * KIB))
            await admin.set_quota("admin", stored_bytes=KIB)
        else:
            disk = world.machines["n1"].disk
            disk.capacity_bytes = disk.used_bytes + DISK_RESERVE_BYTES // 2
        await asyncio.sleep(3)

    async def lossy(session, connection, kind, *rest):
        if kind != FrameKind.COMMIT or is_lost.is_set():
            return await exchange(session, connection, kind, *rest)
        if is_applied:
            await exchange(session, connection, kind, *rest)
        await reach_limit()
        is_lost.set()
        raise Timeout

    async def write(client, job):
        async with client.transaction() as transaction:
            await transaction.append("out", [b"once"])
            await transaction.ack([job] if has_acks else [])
        return transaction.receipts

    async def scenario(client):
        nonlocal admin
        admin = client
        await client.create_queue("in")
        await client.create_queue("out", colocate_with="in")
        await client.send_many("in", [b""] * 2 * SESSION_REPLIES)
        first, *others = await client.receive("in", max_messages=2 * SESSION_REPLIES)
        call = asyncio.create_task(write(client, first))
        await is_lost.wait()
        for job in others:
            await client.ack(job)
        await asyncio.sleep(1)
        assert call.done() == is_applied
        [result] = await outcomes([call])
        if is_applied:
            assert [each.offset for each in result] == [0]
        else:
            assert (type(result), result.outcome) == (limit, "not_applied")
        bodies = [message.body async for message in client.reader("out", follow=False)]
        assert bodies.count(b"once") == int(is_applied)

    admin = None
    monkeypatch.setattr(GroupSession, "_exchange", lossy)
    with SecuredWorld("n1", groups=1) as world:
        world.call(scenario, timeout=10)
