"""Going back after a failover resends only what should still be delivered, at its time, and once."""

import asyncio
from dataclasses import replace

import pytest
from support.backup_world import HOUR, drain
from support.server_world import CLIENT_PORT, SHORT_LOGS
from support.standby_world import Sites, numbered, recover_whole, sync

from raftq.base.limits import SECOND
from raftq.broker.queue.administration import tick
from raftq.broker.queue.state import producers
from raftq.client.partitions import PartitionWriter
from raftq.copies.standby import resending
from raftq.copies.standby.resending import ResentQueue, resend
from raftq.errors import QueueNotFound
from raftq.federation.member import ClusterClient

COMPACTING = replace(
    SHORT_LOGS, snapshot_entries=20, retention_us=SECOND, expire_us=SECOND, live_batches=0, log_entries=1
)


@pytest.fixture
def sites(request):
    """Two sites whose clients can copy batches. The parameter is their tuning."""
    with Sites(tuning=getattr(request, "param", SHORT_LOGS)) as sites:
        outside = sites.east.client_environment
        sites.client = lambda site: ClusterClient(f"{site.names[0]}:{CLIENT_PORT}", outside=outside)
        yield sites


@pytest.fixture
def run(sites):
    return sites.run


async def fail_over(east, west):
    await sync(east, west)
    await west.cluster.promote("*")


async def take(client, queue, **options):
    [message] = await client.receive(queue, max_messages=1, wait=5, **options)
    return message


def test_only_messages_that_are_still_to_be_delivered_are_resent(run):
    async def scenario(east, west):
        await east.create_queue("q", dedup_window=HOUR, on_expiry="discard")
        await east.send("q", b"copied", dedup_id="first")
        await fail_over(east, west)
        await east.send_many("q", [b"acked", b"dead", b"in flight", b"ready"])
        for _ in range(2):
            await (await take(east, "q")).ack()
        await (await take(east, "q")).nack(reject=True)
        await take(east, "q")
        await east.cancel("q", await east.send("q", b"cancelled", delay=1))
        await east.cancel("q", await east.send("q", b"withdrawn"), ready=True)
        await east.send("q", b"duplicate", dedup_id="first")
        await east.send("q", b"expired", ttl=1)
        await east.send("q", b"last")
        await asyncio.sleep(2)
        assert await resend(east, west, "q") == [ResentQueue("q", resent=3, dead=1)]
        assert await drain(west, "q") == [b"copied", b"in flight", b"ready", b"last"]
        assert await resend(east, west, "q") == [ResentQueue("q", dead=1)]
        assert await drain(west, "q") == []

    run(scenario)


def test_messages_keep_their_times(run):
    async def scenario(east, west):
        await east.create_queue("q", delay=20, on_expiry="discard")
        await fail_over(east, west)
        await east.send("q", b"retry", deliver_at=1.0e9)
        await (await take(east, "q")).nack(delay=70)
        await east.send("q", b"due")
        await east.send("q", b"short-lived", ttl=50)
        async with east.producer("q") as producer:
            for delay in (100, 200, 7 * 24 * HOUR):
                await producer.submit(b"scheduled", delay=delay)
        await asyncio.sleep(30)
        first = (await west.describe_queue("q")).partitions[0].next_offset
        await resend(east, west, "q")
        old = await east.message_status("q", [(0, number) for number in range(6)])
        new = await west.message_status("q", [(0, first + number) for number in range(6)])
        assert [each.state for each in new] == ["delayed", "ready", "ready", *["delayed"] * 3]
        times = [each.until or 0 for each in old]
        assert [each.until or 0 for each in new] == pytest.approx(times, abs=0.1)
        await asyncio.sleep(22)
        assert await drain(west, "q") == [b"due"]

    run(scenario)


def test_messages_keep_their_keys_headers_priorities_and_ids(run):
    async def scenario(east, west):
        await east.create_queue("q", partitions=3, priorities=2, dedup_window=HOUR)
        await fail_over(east, west)
        await east.send("q", b"low", key=b"k", dedup_id="low")
        sent = await east.send("q", b"high", key=b"k", headers={"n": 7}, priority=1)
        await east.send("q", b"retried", key=b"k", dedup_id="retried")
        await west.send("q", b"retried", key=b"k", dedup_id="retried")
        await resend(east, west, "q")
        first = await take(west, "q")
        assert (first.body, first.key, first.headers) == (b"high", b"k", {"n": 7})
        assert first.partition == sent.partition
        assert (await west.send("q", b"low", key=b"k", dedup_id="low")).duplicate
        assert await drain(west, "q") == [b"retried", b"low"]

    run(scenario)


def test_an_id_that_was_used_again_after_its_window_drops_nothing(run):
    async def scenario(east, west):
        await east.create_queue("q", dedup_window=5)
        await fail_over(east, west)
        for body in numbered(2):
            await east.send("q", body, dedup_id="same")
            await asyncio.sleep(20)
        await resend(east, west, "q")
        assert await drain(west, "q") == numbered(2)

    run(scenario)


def test_a_forwarded_dead_letter_reaches_only_the_dead_letter_queue(run):
    async def scenario(east, west):
        await east.create_queue("failed")
        await east.create_queue("q", dead_letter_queue="failed")
        await fail_over(east, west)
        await east.send("q", b"bad")
        await (await take(east, "q")).nack(reject=True)
        headers = (await take(east, "failed")).headers
        assert await resend(east, west, "q") == [ResentQueue("failed", resent=1), ResentQueue("q")]
        assert await drain(west, "q") == []
        assert (await take(west, "failed")).headers == headers

    run(scenario)


def test_a_message_of_a_log_is_resent_if_any_subscription_waits_for_it(run):
    async def scenario(east, west):
        await east.create_queue("q", retain="log")
        await east.subscribe("q", "slow")
        await fail_over(east, west)
        await east.send_many("q", numbered(3))
        await drain(east, "q")
        await (await take(east, "q", subscription="slow")).ack()
        assert await resend(east, west, "q") == [ResentQueue("q", resent=2, left_out=1)]
        assert (await take(west, "q", subscription="slow")).body == b"1"
        assert await drain(west, "q") == [b"1", b"2"]

    run(scenario)


def test_a_log_with_indexed_keys_keeps_its_newer_values(run):
    async def scenario(east, west):
        await east.create_queue("q", retain="log", index_keys=True)
        await fail_over(east, west)
        await east.send("q", b"old", key=b"k")
        await west.send("q", b"new", key=b"k")
        assert await resend(east, west, "q") == [ResentQueue("q", left_out=1)]
        assert [each.body for each in (await west.read_key("q", b"k")).messages] == [b"new"]

    run(scenario)


@pytest.mark.parametrize("stored_batches", [1, 3])
def test_an_interrupted_run_is_continued(run, monkeypatch, stored_batches):
    write, writes = PartitionWriter.write, []

    def failing(self, columns, **options):
        writes.append(columns)
        if len(writes) == stored_batches + 1:
            raise InterruptedError
        write(self, columns, **options)

    async def scenario(east, west):
        await east.create_queue("q")
        await fail_over(east, west)
        receipts = await east.send_many("q", numbered(10))
        await east.cancel("q", receipts[1::2], ready=True)
        monkeypatch.setattr(PartitionWriter, "write", failing)
        with pytest.raises(InterruptedError):
            await resend(east, west, "q")
        await west.send("q", b"new")
        await resend(east, west, "q")
        assert sorted(await drain(west, "q")) == [*numbered(10)[::2], b"new"]

    run(scenario)


def test_a_backlog_of_many_responses_is_resent_in_order(run):
    bodies = [each.ljust(2_000) for each in numbered(3_000)]

    async def scenario(east, west):
        await east.create_queue("q", audit_retention=0)
        await fail_over(east, west)
        await east.send_many("q", [bytes(2_000)] * 500)
        await drain(east, "q")
        await east.send_many("q", bodies)
        await asyncio.sleep(60)
        await resend(east, west, "q")
        assert await drain(west, "q") == bodies

    run(scenario)


def test_a_queue_that_does_not_continue_its_source_gets_nothing(run):
    async def scenario(east, west):
        for name in ("grown", "replaced"):
            await east.create_queue(name)
        await fail_over(east, west)
        await east.update_queue("grown", partitions=2)
        await east.delete_queue("replaced")
        for name in ("replaced", "new"):
            await east.create_queue(name)
        await west.create_queue("new")
        for name in ("replaced", "new"):
            await east.send(name, b"m")
        await east.send_many("grown", numbered(8), keys=numbered(8))
        results = await resend(east, west, "*")
        assert [(each.resent, bool(each.problem)) for each in results] == [(0, True)] * 3
        await west.update_queue("grown", partitions=2)
        assert await resend(east, west, "grown") == [ResentQueue("grown", resent=8)]
        with pytest.raises(QueueNotFound):
            await resend(east, west, "misspelt")

    run(scenario)


def test_finished_messages_between_the_waiting_ones_cost_no_commits(run, monkeypatch):
    async def scenario(east, west):
        await east.create_queue("q")
        await fail_over(east, west)
        receipts = await east.send_many("q", numbered(200))
        await east.cancel("q", receipts[::2], ready=True)
        monkeypatch.delattr(PartitionWriter, "skip_to")
        assert await resend(east, west, "q") == [ResentQueue("q", resent=100)]
        assert await resend(east, west, "q") == [ResentQueue("q")]
        assert await drain(west, "q") == numbered(200)[1::2]

    run(scenario)


def test_the_messages_between_cancelled_ones_are_sent_once(run):
    async def scenario(east, west):
        await east.create_queue("q")
        await fail_over(east, west)
        receipts = await east.send_many("q", numbered(6))
        await east.cancel("q", receipts[::2], ready=True)
        await resend(east, west, "q")
        assert await resend(east, west, "q") == [ResentQueue("q")]
        assert await drain(west, "q") == numbered(6)[1::2]

    run(scenario)


def test_an_id_whose_window_has_ended_drops_neither_its_message_nor_a_newer_one(run):
    async def scenario(east, west):
        await east.create_queue("q", dedup_window=10)
        await fail_over(east, west)
        for name in ("before", "after"):
            await east.send("q", f"old {name}".encode(), dedup_id=name)
        await asyncio.sleep(30)
        await west.send("q", b"new before", dedup_id="before")
        await resend(east, west, "q")
        await west.send("q", b"new after", dedup_id="after")
        assert await drain(west, "q") == [b"new before", b"old before", b"old after", b"new after"]

    run(scenario)


@pytest.mark.parametrize(("options", "ttl"), [({}, 2), ({"message_ttl": 2}, None)])
def test_a_message_that_was_redriven_after_its_time_to_live_is_delivered(run, options, ttl):
    async def scenario(east, west):
        await east.create_queue("q", **options)
        await fail_over(east, west)
        await east.send("q", b"redriven", ttl=ttl)
        await asyncio.sleep(5)
        await east.redrive("q")
        await resend(east, west, "q")
        assert await drain(west, "q") == [b"redriven"]

    run(scenario)


@pytest.mark.parametrize("cause", ["in flight", "overdue timer"])
def test_a_message_that_is_about_to_be_expired_is_not_delivered(run, monkeypatch, cause):
    async def scenario(east, west):
        await east.create_queue("q", on_expiry="discard")
        await fail_over(east, west)
        await east.send("q", b"expired", ttl=2)
        with monkeypatch.context() as patch:
            if cause == "in flight":
                await take(east, "q")
            else:
                patch.setattr(tick, "end_lifetimes", lambda _state, _meta, _partition, most: (most, []))
            await asyncio.sleep(2.2)
            assert await resend(east, west, "q") == [ResentQueue("q", resent=1)]
        await asyncio.sleep(1)
        assert await drain(west, "q") == []

    run(scenario)


def test_a_dead_letter_is_not_resent_if_the_standby_had_its_original(run):
    async def scenario(east, west):
        await east.create_queue("failed")
        await east.create_queue("q", dead_letter_queue="failed", message_ttl=20)
        await east.send("q", b"copied")
        await fail_over(east, west)
        await east.send("q", b"not copied")
        assert await drain(west, "q") == [b"copied"]
        await asyncio.sleep(30)
        assert await resend(east, west, "q") == [ResentQueue("failed", resent=1), ResentQueue("q")]
        assert await drain(west, "failed") == [b"not copied"]

    run(scenario)


@pytest.mark.parametrize("origin", ["later subscription", "later queue", "earlier copy"])
def test_a_dead_letter_is_resent_if_the_standby_may_have_lacked_its_original(run, origin):
    async def scenario(east, west):
        await east.create_queue("failed")
        await east.create_queue("q", dead_letter_queue="failed", retain="log")
        await east.send("q", b"bad")
        await sync(east, west)
        if origin == "earlier copy":
            await sync(east, west, "failed")
        await west.cluster.promote("*")
        if origin == "later queue":
            await drain(east, "q")
            await east.delete_queue("q", force=True)
            await east.create_queue("q", dead_letter_queue="failed")
            await east.send("q", b"bad")
        subscription = "default"
        if origin == "later subscription":
            subscription = "later"
            await east.subscribe("q", subscription, start="earliest")
        await (await take(east, "q", subscription=subscription)).nack(reject=True)
        await asyncio.sleep(2)
        await resend(east, west, "failed")
        assert await drain(west, "failed") == [b"bad"]

    run(scenario)


@pytest.mark.parametrize(
    "limit",
    [
        {"max_messages": 3},
        {"max_messages": 3, "overflow": "drop_oldest"},
        {"max_bytes": 3_500, "overflow": "drop_oldest"},
    ],
)
def test_a_full_queue_keeps_its_messages_and_does_not_stop_the_others(run, limit):
    old = [b"old %d" % number + bytes(1_000) for number in range(3)]
    new = [b"new %d" % number + bytes(1_000) for number in range(2)]

    async def scenario(east, west):
        await east.create_queue("full", **limit)
        await east.create_queue("other")
        await fail_over(east, west)
        await east.send_many("full", old)
        await east.send("other", b"m")
        await west.send_many("full", new)
        full, other = await resend(east, west, "*")
        assert (full.resent, bool(full.problem), other) == (1, True, ResentQueue("other", resent=1))
        assert await drain(west, "full") == [*new, old[0]]
        assert await resend(east, west, "full") == [ResentQueue("full", resent=2)]
        assert await drain(west, "full") == old[1:]

    run(scenario)


def test_a_message_that_has_become_too_large_does_not_stop_the_other_queues(run):
    async def scenario(east, west):
        for name in ("small", "other"):
            await east.create_queue(name)
        await fail_over(east, west)
        for name in ("small", "other"):
            await east.send(name, bytes(2_000))
        await west.update_queue("small", max_message_bytes=1_024)
        small, other = await resend(east, west, "*")
        assert "max_message_bytes" in small.problem
        assert (small.resent, other) == (0, ResentQueue("other", resent=1))
        await west.update_queue("small", max_message_bytes=2_000)
        assert await resend(east, west, "small") == [ResentQueue("small", resent=1)]

    run(scenario)


def test_a_run_that_the_target_may_have_forgotten_is_repeated_only_with_consent(run, monkeypatch):
    for module in (producers, resending):
        monkeypatch.setattr(module, "PRODUCER_EXPIRES_US", 20 * SECOND)

    async def scenario(east, west):
        for name in ("idle", "q"):
            await east.create_queue(name)
        await fail_over(east, west)
        await east.send("q", b"m")
        await resend(east, west, "q")
        assert await drain(west, "q") == [b"m"]
        await asyncio.sleep(60)
        for _ in range(2):
            idle, refused = await resend(east, west, "*")
            assert (idle, refused.resent) == (ResentQueue("idle"), 0)
            assert "--accept-duplicates" in refused.problem
        assert await resend(east, west, "q", accept_duplicates=True) == [ResentQueue("q", resent=1)]
        assert await resend(east, west, "q") == [ResentQueue("q")]
        assert await drain(west, "q") == [b"m"]

    run(scenario)


def test_an_old_primary_that_was_recovered_resends_with_consent_and_once(sites):
    async def before(east, west):
        await east.create_queue("q")
        await east.send("q", b"copied")
        await fail_over(east, west)
        await east.send("q", b"resent")
        await resend(east, west, "q")
        await east.send("q", b"missing")

    async def after(east, west):
        [refused] = await resend(east, west, "q")
        assert "--accept-relocation" in refused.problem
        assert await resend(east, west, "q", accept_relocation=True) == [ResentQueue("q", resent=1)]
        assert await drain(west, "q") == [b"copied", b"resent", b"missing"]

    sites.run(before)
    recover_whole(sites)
    sites.run(after)


def test_each_repetition_sends_the_letters_that_were_redriven_since(run):
    async def scenario(east, west):
        await east.create_queue("q")
        await fail_over(east, west)
        receipts = await east.send_many("q", numbered(4))
        for _ in range(3):
            await (await take(east, "q")).nack(reject=True)
        assert await resend(east, west, "q") == [ResentQueue("q", resent=1, dead=3)]
        assert await drain(west, "q") == [b"3"]
        for dead, number in (2, 1), (1, 2), (0, 0):
            await east.redrive("q", offsets=[receipts[number]])
            assert await resend(east, west, "q") == [ResentQueue("q", resent=1, dead=dead)]
            assert await resend(east, west, "q") == [ResentQueue("q", dead=dead)]
            assert await drain(west, "q") == [b"%d" % number]
        await (await take(east, "q")).nack(reject=True)
        assert await resend(east, west, "q") == [ResentQueue("q")]

    run(scenario)


@pytest.mark.parametrize("sites", [COMPACTING], indirect=True)
@pytest.mark.parametrize("unfinished", [0, 1])
def test_a_repetition_warns_and_repeats_nothing_if_the_log_has_lost_the_earlier_run(run, unfinished):
    bodies = [each.ljust(2_000) for each in numbered(50)]

    async def scenario(east, west):
        await east.create_queue("q", audit_retention=0)
        await fail_over(east, west)
        await west.send_many("q", numbered(unfinished), delay=HOUR)
        await east.send_many("q", bodies)
        await resend(east, west, "q")
        for _ in range(10):
            await drain(west, "q")
            await west.send_many("q", bodies)
            await asyncio.sleep(30)
        await drain(west, "q")
        await east.send("q", b"later")
        for resent in 1, 0:
            [result] = await resend(east, west, "q")
            assert (result.resent, result.problem) == (resent, None)
            assert "may be missing" in result.warnings[0]
        assert await drain(west, "q") == [b"later"]

    run(scenario)


@pytest.mark.parametrize("pattern", ["failed", "other"])
def test_the_dead_letter_of_a_resent_message_is_not_sent_by_a_run_for_another_queue(run, pattern):
    async def scenario(east, west):
        await east.create_queue("failed")
        for name in ("other", "q"):
            await east.create_queue(name, dead_letter_queue="failed")
        await fail_over(east, west)
        await east.send("q", b"resent")
        await resend(east, west, "q")
        await east.send("q", b"dead")
        for _ in range(2):
            await (await take(east, "q")).nack(reject=True)
        await asyncio.sleep(2)
        await resend(east, west, pattern)
        assert await drain(west, "failed") == [b"dead"]
        assert await drain(west, "q") == [b"resent"]

    run(scenario)


def test_the_dead_letter_of_a_message_that_was_resent_to_an_added_partition_is_not_sent(run):
    async def scenario(east, west):
        await east.create_queue("failed")
        await east.create_queue("q", dead_letter_queue="failed", partitions=1)
        await fail_over(east, west)
        for client in (east, west):
            await client.update_queue("q", partitions=2)
        receipts = [await east.send("q", body, key=body, ttl=20) for body in numbered(6)]
        assert {each.partition for each in receipts} == {0, 1}
        await resend(east, west, "q")
        assert sorted(await drain(west, "q")) == numbered(6)
        await asyncio.sleep(30)
        assert await resend(east, west, "q") == [ResentQueue("failed"), ResentQueue("q")]
        assert await drain(west, "failed") == []

    run(scenario)


@pytest.mark.parametrize("sites", [COMPACTING], indirect=True)
def test_a_dead_letter_whose_original_may_have_been_resent_needs_consent(run):
    async def scenario(east, west):
        await east.create_queue("failed")
        await east.create_queue("q", dead_letter_queue="failed", audit_retention=0)
        await fail_over(east, west)
        await east.send("q", b"resent")
        await resend(east, west, "q")
        for _ in range(10):
            await west.send_many("q", [each.ljust(2_000) for each in numbered(50)])
            await drain(west, "q")
            await asyncio.sleep(30)
        resent = await take(east, "q")
        await east.send("q", b"later")
        await (await take(east, "q")).nack(reject=True)
        await asyncio.sleep(2)
        assert (await resend(east, west, "q"))[0] == ResentQueue("failed", resent=1)
        await resent.nack(reject=True)
        await asyncio.sleep(2)
        refused, _ = await resend(east, west, "q")
        assert "--accept-duplicates" in refused.problem
        assert await drain(west, "failed") == [b"later"]
        for count in 1, 0:
            failed, _ = await resend(east, west, "q", accept_duplicates=bool(count))
            assert failed == ResentQueue("failed", resent=count)
        assert await drain(west, "failed") == [b"resent"]

    run(scenario)


def test_a_resend_to_a_queue_in_timestamp_order_warns_of_late_messages(run):
    async def scenario(east, west):
        await east.create_queue("q", ordering="timestamp")
        await fail_over(east, west)
        await east.send("q", b"old")
        await asyncio.sleep(1)
        await west.send("q", b"newer")
        await asyncio.sleep(10)
        assert await drain(west, "q") == [b"newer"]
        [result] = await resend(east, west, "q")
        assert "late" in result.warnings[0]
        assert await drain(west, "q") == []
        await west.redrive("q")
        assert await drain(west, "q") == [b"old"]

    run(scenario)


@pytest.mark.parametrize("retain", ["log", "until_settled"])
def test_a_redriven_message_behind_the_retention_is_reported_and_holds_up_no_other(run, retain):
    async def scenario(east, west):
        await east.create_queue("q", retain="log")
        await east.create_queue("z")
        await fail_over(east, west)
        await east.send("q", b"trimmed")
        await (await take(east, "q")).nack(reject=True)
        await east.send("q", b"later")
        await east.send("z", b"other")
        await east.trim("q", before=1)
        await east.redrive("q")
        await east.update_queue("q", retain=retain)
        log, other = await resend(east, west, "*")
        assert "retention has removed unfinished messages such as 0/0" in log.problem
        assert (log.resent, other) == (1, ResentQueue("z", resent=1))
        await (await take(east, "q")).ack()
        assert [each.problem for each in await resend(east, west, "*")] == [None, None]
        assert (await drain(west, "q"), await drain(west, "z")) == ([b"later"], [b"other"])

    run(scenario)
