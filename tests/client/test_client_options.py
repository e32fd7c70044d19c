"""What messages are sent with: delay, time, time to live, priority, ids; and when they were made."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest
from fake_server import SECOND, run

from raftq.base.batch import Batch, dedup_hash
from raftq.base.limits import DELAY_US_MAX
from raftq.base.placement.partitioner import partition_for
from raftq.base.wire.frames import FrameKind
from raftq.base.wire.requests import Published
from raftq.client.hybrid_clock import AHEAD_US_MAX, HybridClock
from raftq.client.producing.receipts import Receipts, receipt_of
from raftq.errors import InvalidArgument

YEAR = 365 * 24 * 3_600
VAST = 10**5_000
"""A number that Python refuses to write."""


ABLE = {"dedup_window": 60.0, "priorities": 10}
"""What a queue needs to do all that it may be asked for."""


def batches(cluster, name="orders"):
    """All batches of a queue, as its log holds them."""
    queue = cluster.queue(name)
    return [
        Batch(stored.data)
        for partition, group in enumerate(queue.groups)
        for stored in cluster.groups[group].log[queue.id, partition]
    ]


def sent(cluster, count):
    """The only batch, which has so many messages."""
    [batch] = batches(cluster)
    assert batch.count == count
    return batch


def test_what_a_message_is_sent_with_is_in_its_batch():
    async def scenario(cluster):
        cluster.create_queue("orders", **ABLE)
        moment = datetime.fromtimestamp(cluster.clock.wall() / SECOND, UTC) + timedelta(hours=1)
        async with cluster.client() as client:
            await client.send("orders", b"a", deliver_at=moment, ttl=9.5, priority=4, dedup_id="id", timestamp=7)
        batch = sent(cluster, 1)
        assert list(batch.due) == [round(moment.timestamp() * SECOND)]
        assert (batch.header.ttl, batch.header.delay) == (9_500_000, 0)
        assert list(batch.priorities) == [4]
        assert batch.dedup_hashes == [dedup_hash(b"id")]
        assert list(batch.times) == [7 * SECOND]

    run(scenario)


def test_what_all_messages_share_takes_no_column():
    async def scenario(cluster):
        cluster.create_queue("orders", **ABLE)
        async with cluster.client() as client:
            await client.send_many("orders", [b"x"] * 1_000, delay=2.5, ttl=60, priority=3, timestamp=5.0)
        header = sent(cluster, 1_000).header
        assert (header.delay, header.ttl, header.priority) == (2_500_000, 60_000_000, 3)
        assert (header.flags, header.base_time) == (0, 5 * SECOND)

    run(scenario)


def test_lists_of_options_go_into_columns():
    async def scenario(cluster):
        cluster.create_queue("orders", **ABLE)
        now = cluster.clock.wall() / SECOND
        async with cluster.client() as client:
            receipts = await client.send_many(
                "orders",
                [b"a", b"b", b"c"],
                deliver_at=[None, now + 5, 0],
                priority=[0, 9, 1],
                dedup_id=[None, "one", b"two"],
                timestamp=[None, 1.5, datetime(2020, 1, 1, tzinfo=UTC)],
            )
            assert [receipt.offset for receipt in receipts] == [0, 1, 2]
        batch = sent(cluster, 3)
        # The beginning of 1970 is long over, not the same as no time at all, and no delay.
        long_over = DELAY_US_MAX + 1
        assert list(batch.due) == [0, pytest.approx(round((now + 5) * SECOND), abs=1), long_over]
        assert list(batch.priorities) == [0, 9, 1]
        assert batch.dedup_hashes[1:] == [dedup_hash(b"one"), dedup_hash(b"two")]
        made = list(batch.times)
        assert made[1:] == [1_500_000, 1_577_836_800 * SECOND]
        assert made[0] == pytest.approx(cluster.clock.wall(), abs=SECOND)

    run(scenario)


def test_delays_that_differ_keep_the_order():
    """And each message has its receipt."""

    async def scenario(cluster):
        cluster.create_queue("orders", partitions=3)
        keys = [b"%d" % (number % 5) for number in range(60)]
        delays = [number // 10 + 0.5 for number in range(60)]
        bodies = [b"%02d" % number for number in range(60)]
        async with cluster.client() as client:
            receipts = await client.send_many("orders", bodies, keys=keys, delay=delays)
            queue = cluster.queue("orders")
            for number, receipt in enumerate(receipts):
                [(stored, batch)] = [
                    (stored, batch)
                    for stored in cluster.groups[1].log[queue.id, receipt.partition]
                    for batch in [Batch(stored.data)]
                    if 0 <= receipt.offset - stored.base_offset < batch.count
                ]
                assert batch.bodies()[receipt.offset - stored.base_offset] == bodies[number]
                assert batch.due[receipt.offset - stored.base_offset] == delays[number] * SECOND
            for partition in range(3):
                log = cluster.groups[1].log[queue.id, partition]
                found = [body for stored in log for body in Batch(stored.data).bodies()]
                assert found == sorted(found)

    run(scenario)


def test_repetitions_of_an_id_meet_in_one_partition():
    async def scenario(cluster):
        cluster.create_queue("orders", partitions=8, **ABLE)
        ids = [b"order-%d" % number for number in range(40)]
        async with cluster.client() as one, cluster.client() as other:
            many = await one.send_many("orders", [b"x"] * 40, dedup_id=ids)
            single = [await other.send("orders", b"x", dedup_id=each) for each in ids]
            keyed = await other.send("orders", b"x", key=b"k", dedup_id=ids[0])
            found = await other.receive("orders", max_messages=100)
        # The receipt of a repetition is that of the first one, and nobody gets it.
        assert [receipt[:2] for receipt in single] == [receipt[:2] for receipt in many]
        assert {receipt.duplicate for receipt in many} == {False}
        assert {receipt.duplicate for receipt in single} == {True}
        assert len(found) == 41
        expected = [partition_for(each, 8) for each in ids]
        assert len(set(expected)) > 4
        assert [receipt.partition for receipt in many] == expected
        assert [receipt.partition for receipt in single] == expected
        assert keyed.partition == partition_for(b"k", 8)

    run(scenario, groups=2)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("delay", -1),
        ("delay", 10 * YEAR + 1),
        ("delay", float("nan")),
        ("delay", float("inf")),
        ("delay", VAST),
        ("delay", "soon"),
        ("deliver_at", -(2**63)),
        ("deliver_at", 10 * YEAR + 4e9),
        ("deliver_at", 2**63),
        ("deliver_at", datetime(2020, 1, 1)),  # noqa: DTZ001 - that is the mistake.
        ("deliver_at", datetime.max.replace(tzinfo=UTC)),
        ("ttl", 0),
        ("ttl", 2**63),
        ("ttl", -1),
        ("priority", 256),
        ("priority", -1),
        ("priority", 1.5),
        ("priority", VAST),
        ("dedup_id", ""),
        ("dedup_id", 5),
        ("timestamp", -(2**63)),
        ("timestamp", -1),
        ("timestamp", 1_000_000 * YEAR),
        ("timestamp", VAST),
    ],
    ids=lambda value: f"{value!r:.12}" if value != VAST else "vast",
)
def test_what_is_out_of_range_is_refused_by_name(name, value):
    """Before anything is calculated with it, alone, for all of many messages, and for one of them."""

    async def scenario(cluster):
        cluster.create_queue("orders", **ABLE)
        async with cluster.client() as client:
            with pytest.raises(InvalidArgument, match=name):
                await client.send("orders", b"x", **{name: value})
            with pytest.raises(InvalidArgument, match=name):
                await client.send_many("orders", [b"x"], **{name: value})
            with pytest.raises(InvalidArgument, match=name):
                await client.send_many("orders", [b"x", b"y"], **{name: [None, value]})
        assert not cluster.bodies("orders")

    run(scenario)


def test_options_that_contradict_each_other():
    async def scenario(cluster):
        cluster.create_queue("orders", **ABLE)
        async with cluster.client() as client:
            with pytest.raises(InvalidArgument, match="not both"):
                await client.send("orders", b"x", delay=5, deliver_at=5e9)
            with pytest.raises(InvalidArgument, match="an id for each message"):
                await client.send_many("orders", [b"x", b"y"], dedup_id="same")
            await client.send("orders", b"x", delay=5, deliver_at=None)

    run(scenario)


def test_the_longest_delay_there_is():
    async def scenario(cluster):
        cluster.create_queue("orders", **ABLE)
        async with cluster.client() as client:
            await client.send("orders", b"x", delay=10 * YEAR)
        assert sent(cluster, 1).header.delay == DELAY_US_MAX

    run(scenario)


def test_the_receipt_of_a_repeated_message_is_that_of_the_first():
    published = Published(1, 2, 100, 5, 2, False, 1, 9, bytes(16), ((1, 17), (4, 3)))
    receipts = Receipts([published])
    assert [(each.offset, each.duplicate) for each in receipts] == [
        (100, False), (17, True), (102, False), (103, False), (3, True),
    ]  # fmt: skip
    assert not receipt_of(published._replace(duplicate=True), 0).duplicate, "it was only sent again"


def test_a_queue_that_cannot_do_it_says_so():
    async def scenario(cluster):
        cluster.create_queue("orders")
        async with cluster.client() as client:
            with pytest.raises(InvalidArgument, match="this queue has no priorities"):
                await client.send("orders", b"x", priority=5)
            with pytest.raises(InvalidArgument, match="give it a dedup_window"):
                await client.send("orders", b"x", dedup_id="one")

    run(scenario)


def test_messages_that_wait_or_live_differently_long_share_a_batch():
    async def scenario(cluster):
        cluster.create_queue("orders")
        loop = asyncio.get_running_loop()
        async with cluster.client() as client:
            bodies = [b"%d" % number for number in range(200)]
            # The last is due in 1970: that is a moment, not a delay, and it is over.
            moments = [*(cluster.clock.wall() / 1e6 + 5 for _ in range(199)), 1_000.0]
            await client.send_many("orders", bodies, delay=[2.0 + n % 7 for n in range(200)])
            await client.send_many("orders", bodies, ttl=[3.0 + n % 2 for n in range(200)])
            await client.send_many("orders", bodies, deliver_at=moments)
            assert cluster.n1.heard.count(FrameKind.PUBLISH) == 3
            begun, came = loop.time(), {}
            while len(came) < 400:
                for message in await client.receive("orders", max_messages=100, wait=1.0):
                    came[message.offset] = loop.time() - begun
            for offset, after in came.items():
                if offset < 200:
                    assert 0 <= after - (2 + offset % 7) < 1.1
                elif offset < 400:
                    assert after < 1

    run(scenario)


def test_what_was_sent_for_later_can_be_cancelled():
    async def scenario(cluster):
        cluster.create_queue("orders", partitions=2)
        async with cluster.client() as client:
            later = await client.send_many("orders", [b"1", b"2", b"3"], delay=[60, 60, 5])
            now = await client.send("orders", b"now")
            assert await client.receive("orders", max_messages=9, wait=4.0) != []
            await asyncio.sleep(6)
            for group in cluster.groups.values():
                group.tick()
            assert await client.cancel("orders", later) == 2
            assert await client.cancel("orders", later) == 2, "who asks again is told the same"
            assert await client.cancel("orders", [*later] * 500) == 2
            assert await client.cancel("orders", now) == 0
            last = await client.send("orders", b"4", delay=60)
            assert await client.cancel("orders", [(last.partition, last.offset)]) == 1
            [third] = await client.receive("orders", max_messages=9)
            assert third.body == b"3"
            for wrong in (5, [5], "ab", [("a", "b")]):
                with pytest.raises(InvalidArgument, match="list of receipts"):
                    await client.cancel("orders", wrong)

    run(scenario, groups=2)


# --- The clock -----------------------------------------------------------------------------------


class Wall:
    """A wall clock that can be set."""

    def __init__(self, now):
        self.now = now

    def wall(self):
        return self.now


def test_producer_times_only_grow():
    wall = Wall(1_000)
    clock = HybridClock(wall)
    assert [clock.now(), clock.now()] == [1_000, 1_001]
    wall.now = 500
    assert clock.now() == 1_002
    wall.now = 2_000
    assert clock.now() == 2_000


def test_the_clock_follows_what_it_sees_but_not_mistakes():
    wall = Wall(1_000)
    clock = HybridClock(wall)
    clock.saw(5_000)
    assert clock.now() == 5_001
    clock.saw(4_000)
    assert clock.now() == 5_002
    clock.saw(wall.now + AHEAD_US_MAX + 1)
    assert clock.now() == 5_003


def test_an_answer_is_younger_than_what_it_answers():
    """The consumer's machine is 5 seconds slow, and its producer has a batch open all the time."""

    async def scenario(cluster):
        cluster.create_queue("questions")
        cluster.create_queue("answers")
        slow = cluster.outside()
        slow.clock.jump_wall(-5 * SECOND)
        async with cluster.client() as asking, cluster.client(outside=slow) as answering:
            async with answering.producer("answers", linger=0.5) as producer:
                await producer.submit(b"before")
                await asking.send("questions", b"?")
                [question] = await answering.receive("questions")
                await producer.submit(b"!")
            answers = await asking.receive("answers", max_messages=2)
            assert answers[1].timestamp > question.timestamp
            await asyncio.sleep(10)
            await answering.send("answers", b"later")
            [later] = await asking.receive("answers")
            assert later.timestamp == pytest.approx(cluster.clock.wall() / SECOND - 5, abs=0.1)

    run(scenario)
