"""When the scheduled messages of a restored queue become due, and when they expire."""

import asyncio
from random import Random

import pytest
from support.backup_world import HOUR, back_up, drain, new_repository, run
from support.server_world import CLIENT_PORT, SHORT_LOGS, ServerCluster
from support.standby_world import Site, sync

from raftq import AsyncClient
from raftq.base.limits import SECOND
from raftq.broker.queue.moving import backups, loading, standby_steps, state_stream
from raftq.copies.backup import restore as restoring
from raftq.copies.backup import verify
from raftq.copies.backup.cluster_requests import ClusterRequests
from raftq.copies.backup.create import create
from raftq.copies.backup.restore import restore
from raftq.errors import InvalidArgument, MoveFailed

DAY = 24 * HOUR
SEEDS = [1, *(pytest.param(each, marks=pytest.mark.soak) for each in range(2, 8))]
KINDS = {
    "plain": {},
    "delay": {"delay": 8},
    "key": {"ordering": "key"},
    "priorities": {"ordering": "key", "priorities": 3},
    "fair": {"fair": True},
    "timestamp": {"ordering": "timestamp", "reorder_window": 5},
    "sqs": {"semantics": "sqs", "message_ttl": DAY},
    "sqs-fifo": {"semantics": "sqs", "ordering": "key", "delay": 2},
    "log": {"retain": "log"},
}


@pytest.fixture
def node():
    with ServerCluster("n1", groups=1) as world:
        yield world


def now(client):
    return client._outside.clock.wall() / SECOND


async def statuses(client, name, count, subscription="default"):
    places = [(0, offset) for offset in range(count)]
    return await client.message_status(name, places, subscription=subscription)


async def use_at_random(client, options, random):
    """Returns the number of messages that were sent to the queue `a`."""
    sent = []
    for _ in range(30):
        seconds = random.choice([1, 9, 11, 40, HOUR])
        timing = random.choice([{}, {"delay": seconds}, {"deliver_at": now(client) + seconds}])
        if "reorder_window" in options:
            timing = {"timestamp": now(client) + random.uniform(-4, 4)}
        if "priorities" in options:
            timing["priority"] = random.randrange(3)
        key = b"%d" % random.randrange(12)
        sent.append(await client.send("a", b"%d" % len(sent), key=key, **timing))
        await asyncio.sleep(0.3)
        subscription = random.choice(["default", "other"])
        held = await client.receive("a", max_messages=1, wait=0, subscription=subscription)
        await (client.nack(held, delay=seconds) if random.random() < 0.7 else client.ack(held))
        if random.random() < 0.2:
            await client.cancel("a", [random.choice(sent)])
    return len(sent)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("seed", SEEDS)
def test_a_restored_queue_is_due_when_its_untouched_twin_is(node, kind, seed):
    """`b` is restored from `a`, and `c` from a later backup of `b`."""

    async def scenario(client):
        repository = new_repository()
        await client.create_queue("a", **KINDS[kind])
        await client.subscribe("a", "other")
        count = await use_at_random(client, KINDS[kind], Random(seed))
        for old, new in "ab", "bc":
            manifest = await create(client, repository)
            await asyncio.sleep(8)
            result = await restore(client, repository, manifest, names={old: new})
            assert result.scheduled_messages
        for pause in 0.2, 25:
            await asyncio.sleep(pause)
            for subscription in "default", "other":
                a, b, c = [await statuses(client, name, count, subscription) for name in "abc"]
                assert a == b == c
        a, b, c = [await drain(client, name) for name in "abc"]
        assert a
        if kind == "fair":  # Keys take turns in the order in which they woke, as after an outage.
            a, b, c = map(sorted, (a, b, c))
        assert a == b == c

    run(node, scenario)


def adapted_by_decoding(transit, source_queue, chosen, **options):
    """What a promotion does up to release 0.7.0: it requeues, encodes, decodes and then shifts."""
    captured = backups.decoded(chosen.parts)
    key = (source_queue, transit.number)
    requeued = backups.importable(key, captured, transit.offsets, chosen.arrived, **options)
    transit.parts = list(state_stream.encode(requeued))
    transit.shift = chosen.shift
    return loading.result(transit)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("seed", SEEDS)
def test_a_promoted_replica_agrees_with_one_that_decodes_again(node, monkeypatch, kind, seed):
    ways = [standby_steps._adapted, adapted_by_decoding]

    def in_the_next_way(*arguments, **options):
        return ways.pop()(*arguments, **options)

    monkeypatch.setattr(standby_steps, "_adapted", in_the_next_way)
    random = Random(seed)

    async def fill(client):
        await client.create_queue("takes-the-first-id")
        await client.create_queue("a", **KINDS[kind])
        await client.subscribe("a", "other")
        await use_at_random(client, KINDS[kind], random)

    async def promote(client):
        await client.send_many("a", [b"m"] * 4, keys=[b"w", b"x", b"y", b"z"])
        assert await client.receive("a", max_messages=2, wait=20)
        assert await client.lease("a", max_messages=1, wait=20)
        async with AsyncClient(f"w1:{CLIENT_PORT}", outside=node.client_environment) as west:
            await sync(client, west, "a")
            await west.cluster.promote("a")

    run(node, fill)
    site = Site(node, ["w1", "w2"], seed=seed, groups=1, tuning=SHORT_LOGS)  # Its clocks are behind.
    run(node, promote)
    site.until(lambda: site.digests_agree(1))
    assert ways == []
    run(site, lambda client: use_at_random(client, KINDS[kind], random))
    site.until(lambda: site.digests_agree(1))


def later_cluster(seconds, *names, **config):
    world = ServerCluster(*names, seed=5, groups=1, start=False, **config)
    for machine in world.machines.values():
        machine.clock.jump_wall(seconds * SECOND)
    world.start()
    return world


@pytest.mark.parametrize("level", [9, 10])
@pytest.mark.parametrize("choice", ["expire", "shift"])
def test_messages_expire_on_arrival_only_by_choice_and_all_replicas_agree(node, level, choice):
    repository = new_repository()
    queues = {"own": {}, "native": {"message_ttl": 600}}
    queues["sqs"] = {"semantics": "sqs", "message_ttl": 600}

    async def fill(client):
        for name, options in queues.items():
            await client.create_queue(name, **options)
            ttl = {} if options else {"ttl": 600}
            await client.send(name, b"acknowledged", **ttl)
            await client.ack(await client.receive(name))
            await client.send(name, b"ready", **ttl)
            await client.send(name, b"overdue", delay=300, **ttl)
        await client.subscribe("own", "counts-no-message-twice", start="earliest")
        await client.cancel("own", [await client.send("own", b"cancelled", ttl=600, delay=60)])
        await client.send("own", b"next month", deliver_at=now(client) + 30 * DAY)
        await client.send("own", b"lasting", ttl=10 * DAY)
        return (await statuses(client, "own", 5))[4]

    async def check(client):
        with pytest.raises(
            InvalidArgument, match=r"^6 unfinished .* \(2 in 'own', 2 in 'native', 2 in 'sqs'\)"
        ) as raised:
            await restore(client, repository, repository.manifest())
        assert raised.value.reason == "would_expire"
        assert "--if-expired expire" in str(raised.value)
        assert "--if-expired shift" in str(raised.value)
        assert await client.list_queues() == []
        result = await restore(client, repository, repository.manifest(), if_expired=choice)
        assert (result.expired_messages, result.shifted_messages) == ((6, 0) if choice == "expire" else (0, 6))
        expected = [] if choice == "expire" else [b"ready", b"overdue"]
        for name in queues:
            assert sorted(await drain(client, name)) == sorted(expected + [b"lasting"] * (name == "own"))
        return (await statuses(client, "own", 5))[4]

    waiting = run(node, fill)
    back_up(node, repository)
    with later_cluster(7 * DAY, max_feature_level=level) as world:
        assert run(world, check) == waiting
        world.kill("n2")
        world.start("n2")
        world.until(lambda: world.digests_agree(1))


def test_a_message_that_has_time_left_expires_at_its_original_time(node):
    async def scenario(client):
        repository = new_repository()
        await client.create_queue("q")
        await client.send("q", b"code", ttl=30)
        manifest = await create(client, repository)
        await asyncio.sleep(20)
        for name in "early", "late":
            await restore(client, repository, manifest, names={"q": name})
        early = await drain(client, "early")
        await asyncio.sleep(11)
        return early, await drain(client, "late")

    assert run(node, scenario) == ([b"code"], [])


def test_a_receive_that_waits_for_the_restore_gets_no_expired_message(node):
    async def scenario(client):
        repository = new_repository()
        await client.create_queue("q")
        await client.send_many("q", [b"code"] * 3, ttl=5)
        await client.send("q", b"lasting")
        manifest = await create(client, repository)
        await asyncio.sleep(6)
        exists = asyncio.Event()

        def progress(phase, *_):
            if phase == "restoring":
                exists.set()

        options = {"names": {"q": "r"}, "if_expired": "expire", "progress": progress}
        restored = asyncio.ensure_future(restore(client, repository, manifest, **options))
        await exists.wait()
        received = await client.receive("r", max_messages=10, wait=10)
        await restored
        return [each.body for each in received]

    assert run(node, scenario) == [b"lasting"]


def test_a_logs_retention_keeps_the_time_that_it_had_left(node):
    repository = new_repository()

    async def fill(client):
        await client.create_queue("log", retain="log", retain_seconds=60)
        await client.send("log", b"event")
        await client.ack(await client.receive("log"))
        await create(client, repository)

    async def check(client):
        await restore(client, repository, repository.manifest())
        await asyncio.sleep(30)
        return (await client.describe_queue("log")).partitions[0].first_offset

    run(node, fill)
    with later_cluster(7 * DAY, "n1") as world:
        assert run(world, check) == 0


def test_an_unknown_choice_is_refused(node):
    async def scenario(client):
        repository = new_repository()
        manifest = await scheduled_backup(client, repository)
        with pytest.raises(InvalidArgument, match="'expire' or 'shift'"):
            await restore(client, repository, manifest, names={"q": "r"}, if_expired="keep")

    run(node, scenario)


def test_a_clock_that_is_behind_is_refused_and_lets_no_message_expire_before_it_is_due(node):
    repository = new_repository()

    async def fill(client):
        await client.create_queue("q")
        await client.send("q", b"m", delay=5, ttl=10)
        await create(client, repository)

    async def check(client):
        with pytest.raises(InvalidArgument, match=r"clock is .* before the backup .* --accept-clock"):
            await restore(client, repository, repository.manifest())
        assert await client.list_queues() == []
        await restore(client, repository, repository.manifest(), accept_clock=True)
        assert await drain(client, "q") == []
        assert await client.receive("q", wait=6)

    run(node, fill)
    with later_cluster(-DAY, "n1") as world:
        run(world, check)


def test_restored_messages_precede_those_with_later_timestamps(node):
    async def scenario(client):
        repository = new_repository()
        await client.create_queue("q", ordering="timestamp", reorder_window=10)
        await client.send("q", b"first", timestamp=now(client))
        manifest = await create(client, repository)
        await asyncio.sleep(6)
        await restore(client, repository, manifest, names={"q": "r"})
        await client.send("r", b"second", timestamp=now(client) - 3)
        await asyncio.sleep(11)
        return await drain(client, "r")

    assert run(node, scenario) == [b"first", b"second"]


def test_scheduled_messages_are_counted_once(node):
    async def scenario(client):
        repository = new_repository()
        await client.create_queue("q")
        await client.subscribe("q", "other")
        receipts = await client.send_many("q", [b"scheduled"] * 4, delay=HOUR)
        await client.cancel("q", receipts[-1:])
        await client.send_many("q", [b"retried", b"ready"])
        await client.nack(await client.receive("q", max_messages=1), delay=HOUR)
        manifest = await create(client, repository)
        await asyncio.sleep(10)
        result = await restore(client, repository, manifest, names={"q": "r"})
        return list(result.describe_times())

    assert run(node, scenario) == ["kept the due times of 4 scheduled messages"]


async def scheduled_backup(client, repository):
    await client.create_queue("q")
    await client.send("q", b"m", delay=HOUR)
    manifest = await create(client, repository)
    await asyncio.sleep(2)
    return manifest


def test_due_times_are_kept_after_an_interruption_at_any_request(node, monkeypatch):
    repository, send, remaining = new_repository(), ClusterRequests.call, []

    async def failing(self, request, *args):
        if remaining == [0]:
            raise InterruptedError
        remaining[:] = [each - 1 for each in remaining]
        return await send(self, request, *args)

    async def scenario(client):
        manifest = await scheduled_backup(client, repository)
        monkeypatch.setattr(ClusterRequests, "call", failing)
        for allowed in range(3, 100):
            name, remaining[:] = f"q{allowed}", [allowed]
            options = {"names": {"q": name}, "skip_existing": True}
            try:
                await restore(client, repository, manifest, **options)
            except InterruptedError:
                remaining.clear()
                await asyncio.sleep(1)
                await restore(client, repository, manifest, **options)
                assert await statuses(client, name, 1) == await statuses(client, "q", 1)
            else:
                return allowed
        return None

    assert run(node, scenario) > 15


def test_a_repeated_restore_notices_that_the_first_made_the_other_choice(node, monkeypatch):
    repository = new_repository()

    async def interrupted(*_):
        raise InterruptedError

    async def scenario(client):
        await client.create_queue("q")
        await client.send("q", b"m", ttl=10)
        manifest = await create(client, repository)
        await asyncio.sleep(11)

        def attempt(name, **options):
            return restore(client, repository, manifest, names={"q": name}, **options)

        with monkeypatch.context() as patch:
            patch.setattr(restoring._RestoreRun, "_switch", interrupted)
            for choice in "expire", "shift":
                with pytest.raises(InterruptedError):
                    await attempt(choice, if_expired=choice)
        for first, second in ("expire", "shift"), ("shift", "expire"):
            with pytest.raises(MoveFailed, match=f"began as with `--if-expired {first}`"):
                await attempt(first, if_expired=second)
            await attempt(first, if_expired=first)
        assert (await drain(client, "expire"), await drain(client, "shift")) == ([], [b"m"])

    run(node, scenario)


def test_a_large_state_is_decoded_once_by_the_tool(node, monkeypatch):
    repository, decode, decoded = new_repository(), verify.importable_parts, []
    delays = Random(1).sample(range(HOUR, DAY), 5_000)

    async def scenario(client):
        await client.create_queue("q")
        await client.send_many("q", [b"m"] * len(delays), delay=delays)
        manifest = await create(client, repository)
        await asyncio.sleep(2)
        monkeypatch.setattr(verify, "importable_parts", lambda *a: decoded.append(1) or decode(*a))
        await restore(client, repository, manifest, names={"q": "r"})
        assert await statuses(client, "r", len(delays)) == await statuses(client, "q", len(delays))

    run(node, scenario)
    assert len(decoded) == 1
