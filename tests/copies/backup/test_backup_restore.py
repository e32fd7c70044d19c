"""Restored queues, users and settings."""

import asyncio
from random import Random

import pytest
from support.backup_world import HOUR, back_up, drain, in_new_cluster, new_repository, run
from support.secured_world import PASSWORD, SecuredWorld
from support.server_moves import call, groups_of, move
from support.server_twins import CALLS, Twin
from support.server_world import ServerCluster

from raftq.base.wire import operations as ops
from raftq.cli.queues.move import show_moves
from raftq.copies.backup import restore as restoring
from raftq.copies.backup.cluster_requests import ClusterRequests
from raftq.copies.backup.create import create
from raftq.copies.backup.restore import restore
from raftq.errors import AccessDenied, Busy, InvalidArgument, QueueExists, QueueNotEmpty, QueueNotFound


@pytest.fixture
def node():
    with ServerCluster("n1", groups=2) as world:
        yield world


@pytest.mark.parametrize("seed", [1, *(pytest.param(each, marks=pytest.mark.soak) for each in range(2, 30))])
@pytest.mark.end_to_end
def test_a_restored_queue_behaves_like_its_twin(node, seed):
    """At the cut, the twin that stays requeues what it holds and reopens its producer."""
    random = Random(seed)
    before, after = random.choices(CALLS, k=70), [*random.choices(CALLS, k=50), Twin.status]

    async def scenario(client):
        repository, twin, copy = new_repository(), Twin(client, "a", seed), Twin(client, "b", seed)
        await twin.open()
        for each in before:
            await each(twin)
        await twin.ack_leases()
        await client.ack_leases("a", twin.leases)
        manifest = await create(client, repository)
        await restore(client, repository, manifest, names={"a": "b", "a-sink": "b-sink"})
        await client.nack(twin.held, delay=0, count=False)
        twin.held, twin.leases = [], []
        await copy.note_jump(twin)
        copy.delayed = [(each.partition, each.offset) for each in twin.delayed]
        results = []
        for each in twin, copy:
            each.random = Random(seed)
            each.producer = await client.producer(each.name, name="named").open()
            results.append([await step(each) for step in after])
        return results

    original, restored = run(node, scenario)
    for step, *results in zip(after, original, restored, strict=True):
        assert results[0] == results[1], step.__name__


@pytest.mark.parametrize(
    "options",
    [
        {"ordering": "key"},
        {"priorities": 3, "backoff": HOUR},
        {"semantics": "sqs"},
        {"retain": "log", "protected": True, "labels": {"team": "a"}, "dedicated": True},
        {"min_partitions": 1, "max_partitions": 3},
    ],
    ids=lambda options: next(iter(options)),
)
def test_deliveries_and_leases_are_ready_without_a_failure(node, options):
    repository, bodies = new_repository(), [b"%d" % number for number in range(6)]

    async def scenario(client):
        await client.create_queue("q", delivery_limit=1, visibility_timeout=HOUR, **options)
        await client.send_many("q", bodies, keys=bodies)
        assert await client.receive("q", max_messages=2, wait=1)
        assert await client.lease("q", max_messages=2, wait=1)
        return (await create(client, repository)).queues[0].config

    async def check(client):
        (queue,) = (await call(client, ops.METADATA(queue="q", fresh=True)))["queues"]
        return queue["config"], sorted(await drain(client, "q"))

    config = run(node, scenario)
    assert in_new_cluster(repository, check) == (config, bodies)


def test_a_purged_queue_comes_back_beside_the_live_one_with_its_remaining_times(node):
    repository = new_repository()

    async def scenario(client):
        async def counts():
            found = await client.describe_queue("copy")
            return found.ready, found.delayed

        await client.create_queue("q")
        await client.send("q", b"expires", ttl=30)
        await client.send("q", b"waits", delay=100)
        await asyncio.sleep(20)
        manifest = await create(client, repository)
        await client.purge_queue("q")
        await asyncio.sleep(60)
        with pytest.raises(QueueExists):
            await restore(client, repository, manifest)
        await restore(client, repository, manifest, names={"q": "copy"}, if_expired="shift")
        seen = []
        for seconds in 9, 2, 8, 2:
            await asyncio.sleep(seconds)
            seen.append(await counts())
        return seen, await drain(client, "copy"), await drain(client, "q")

    assert run(node, scenario) == ([(1, 1), (0, 1), (0, 1), (1, 0)], [b"waits"], [])


def test_links_follow_new_names_or_are_dropped_with_a_warning(node):
    repository = new_repository()

    async def scenario(client):
        await client.create_queue("base", partitions=3)
        await client.create_queue("q", partitions=3, colocate_with="base")
        await client.create_queue("dead")
        await client.update_queue("q", dead_letter_queue="dead")
        await client.send("q", b"m")
        manifest = await create(client, repository)
        await restore(client, repository, manifest, names={n: f"{n}2" for n in ("q", "base", "dead")})
        assert await groups_of(client, "q2") == await groups_of(client, "base2")
        await client.nack(await client.receive("q2", wait=1), reject=True)
        assert (await drain(client, "dead2"), await drain(client, "dead")) == ([b"m"], [])
        beside = await restore(client, repository, manifest, names={"q": "q3"})
        assert "keep the live 'base' from growing" in beside.warnings[0]

    async def alone(client):
        result = await restore(client, repository, repository.manifest(), names={"q": "q"})
        return result.warnings, await drain(client, "q")

    run(node, scenario)
    with ServerCluster("n1", seed=2) as other:
        (first, second), bodies = run(other, alone)
    assert ("colocate_with" in first, "dead_letter_queue" in second, bodies) == (True, True, [b"m"])


def test_a_restore_that_is_interrupted_at_any_request_can_be_repeated(node, monkeypatch):
    repository, send, remaining = new_repository(), ClusterRequests.call, []

    async def failing(self, request, *args):
        if remaining == [0]:
            raise InterruptedError
        remaining[:] = [each - 1 for each in remaining]
        return await send(self, request, *args)

    async def scenario(client):
        await client.create_queue("dead", protected=True)
        await client.create_queue("q", dead_letter_queue="dead")
        await client.send_many("q", [b"1", b"2"])
        manifest = await create(client, repository)
        monkeypatch.setattr(ClusterRequests, "call", failing)
        for allowed in range(3, 100):
            names, remaining[:] = {n: f"{n}{allowed}" for n in ("q", "dead")}, [allowed]
            try:
                await restore(client, repository, manifest, names=names)
            except InterruptedError:
                remaining.clear()
                await restore(client, repository, manifest, names=names, skip_existing=True)
                assert await drain(client, names["q"]) == [b"1", b"2"]
                await client.send(names["dead"], b"is open")
            else:
                return allowed
        return None

    assert run(node, scenario) > 20


@pytest.mark.parametrize("step", ["create", "_copies", "_configure"])
def test_the_last_request_of_an_interrupted_restore_may_arrive_late(node, monkeypatch, step):
    repository, names = new_repository(), {"p": "p2", "q": "q2"}
    take_step = getattr(restoring._RestoreRun, step)
    delayed = []

    async def interrupted(run, targets):
        delayed.append(targets[0].move["move"])
        raise InterruptedError

    async def overtaken(run, *args):
        if delayed:
            await run._cluster.call(ops.END_MOVE(move=delayed.pop(), switch=True))
        return await take_step(run, *args)

    async def scenario(client):
        for name in names:
            await client.create_queue(name)
            await client.send(name, b"m")
        manifest = await create(client, repository)
        with monkeypatch.context() as patch:
            patch.setattr(restoring._RestoreRun, "_switch", interrupted)
            with pytest.raises(InterruptedError):
                await restore(client, repository, manifest, names=names)
        monkeypatch.setattr(restoring._RestoreRun, step, overtaken)
        assert (await restore(client, repository, manifest, names=names)).queues == names
        return [await drain(client, name) for name in names.values()]

    assert run(node, scenario) == [[b"m"], [b"m"]]
    assert not delayed


def test_an_unfinished_restore_is_reported_and_can_be_deleted(node, monkeypatch, capsys):
    repository, moves = new_repository(), []

    async def interrupted(*_):
        raise InterruptedError

    async def scenario(client):
        await client.create_queue("q", protected=True)
        await client.send("q", b"m")
        with pytest.raises(InterruptedError):
            await restore(client, repository, await create(client, repository), names={"q": "r"})
        advice = f"'r' is being restored from backup {repository.manifest().name}.*--skip-existing"
        for request in (
            lambda: client.send("r", b"m"),
            lambda: client.receive("r", wait=0),
            lambda: client.receive("r", wait=1),
        ):
            with pytest.raises(Busy, match=advice):
                await request()
        moves.extend(await client.cluster.partition_moves())
        manifest = await create(client, repository)
        assert ([each.name for each in manifest.queues], manifest.incomplete) == (["q"], ["r"])
        await client.delete_queue("r", force=True)
        return [each.name for each in await client.list_queues()]

    monkeypatch.setattr(restoring._RestoreRun, "_configure", interrupted)
    assert run(node, scenario) == ["q"]
    show_moves(moves)
    assert "queue 'r' is being restored" in capsys.readouterr().out


@pytest.mark.parametrize("step", ["_begin", "_copied", "_switch"])
def test_a_queue_is_shown_as_restoring_until_its_restore_has_finished(monkeypatch, step):
    repository = new_repository()

    def interrupted(*_):
        raise InterruptedError

    def shown(name):
        """What that node answers, without a retry."""
        ask = world.connect(name).try_control
        states = {each["name"]: each["state"] for each in ask(do="list_queues")["queues"]}
        stats, described = ask(do="queue_stats")["queues"][1], ask(do="describe_queue", name="r")
        facts = ask(do="why", name="r", subscription="default")["reasons"][0]["facts"]
        backups = {stats.get("restoring_from"), described.get("restoring_from"), facts.get("backup")}
        return states, described["state"], backups, stats["unavailable_partitions"]

    async def begin(client):
        await client.create_queue("q", partitions=2)
        await client.send("q", b"m")
        manifest = await create(client, repository)
        with monkeypatch.context() as patch:
            patch.setattr(restoring._RestoreRun, step, interrupted)
            with pytest.raises(InterruptedError):
                await restore(client, repository, manifest, names={"q": "r"})
        assert (await client.describe_queue("r")).restoring_from == manifest.name
        return manifest

    async def finish(client):
        await restore(client, repository, manifest, names={"q": "r"})
        assert (await client.describe_queue("r")).depth == 1

    with ServerCluster(groups=2) as world:
        manifest = run(world, begin)
        for state, backup in ("restoring", manifest.name), ("active", None):
            if backup is None:
                run(world, finish)
            world.run(1)
            for name in world.names:
                assert shown(name) == ({"q": "active", "r": state}, state, {backup}, 0)


def test_a_message_that_an_older_node_took_before_the_import_is_kept(node, monkeypatch):
    repository, begin = new_repository(), restoring._RestoreRun._begin

    async def overtaken(self, target):
        node.nodes["n1"].metadata.closed = frozenset()
        await self._cluster.client.send(target.name, b"early")
        return await begin(self, target)

    async def scenario(client):
        await client.create_queue("q")
        with pytest.raises(QueueNotEmpty):
            await restore(client, repository, await create(client, repository), names={"q": "r"})
        return await drain(client, "r")

    monkeypatch.setattr(restoring._RestoreRun, "_begin", overtaken)
    assert run(node, scenario) == [b"early"]


def test_a_restore_that_dies_after_creating_a_queue_takes_no_message(monkeypatch):
    repository = new_repository()

    def killed(*_):
        raise InterruptedError

    async def scenario(client):
        await client.create_queue("q")
        await client.send("q", b"saved")
        manifest = await create(client, repository)
        await client.delete_queue("q", force=True)
        with monkeypatch.context() as patch:
            patch.setattr(restoring._RestoreRun, "_begin", killed)
            with pytest.raises(InterruptedError):
                await restore(client, repository, manifest)
        for options in {}, {"delay": 1}:
            with pytest.raises(Busy, match=f"being restored from backup {manifest.name}"):
                await client.send("q", b"refused", **options)
        partial = await create(client, repository)
        waiting = asyncio.create_task(client.send("q", b"waits"))
        await asyncio.sleep(1)
        await restore(client, repository, manifest, skip_existing=True)
        await waiting
        assert await drain(client, "q") == [b"saved", b"waits"]
        await client.delete_queue("q")
        assert (await restore(client, repository, partial)).queues == {}
        with pytest.raises(QueueNotFound, match="lacks the messages of queue 'q'"):
            await restore(client, repository, partial, names={"q": "q"})
        assert await client.list_queues() == []

    with ServerCluster(groups=2) as world:
        run(world, scenario)


@pytest.mark.parametrize(
    ("change", "options", "link"),
    [
        ("", {}, None),
        ("", {"names": {"q": "copy", "dead": "dead"}, "skip_existing": True}, None),
        ("", {"keeps_dead_letter_queue": True}, "dead"),
        ("redirect", {}, None),
        ("delete", {}, "dead"),
    ],
    ids=["beside", "skipped", "flag", "redirected original", "no original"],
)
def test_a_copy_does_not_forward_to_the_live_dead_letter_queue(node, change, options, link):
    repository = new_repository()

    async def scenario(client):
        await client.create_queue("dead")
        await client.create_queue("q", dead_letter_queue="dead")
        await client.send("q", b"expires", ttl=5)
        await client.send("q", b"stays")
        manifest = await create(client, repository)
        await drain(client, "q")
        if change == "delete":
            await client.delete_queue("q")
        elif change:
            await client.update_queue("q", dead_letter_queue=None)
        result = await restore(client, repository, manifest, **{"names": {"q": "copy"}} | options)
        await asyncio.sleep(6)
        await client.delete_queue("copy", force=True)
        return result.warnings, await drain(client, "dead")

    warnings, forwarded = run(node, scenario)
    assert forwarded == ([b"expires", b"stays"] if link else [])
    assert ["live 'dead'" in each for each in warnings] == ([] if link else [True])


def test_more_queues_than_may_be_imported_at_once(node, monkeypatch):
    repository = new_repository()

    async def fill(client):
        for name in "abc":
            await client.create_queue(name)
            await client.send(name, name.encode())

    async def check(client):
        return [await drain(client, name) for name in "abc"]

    monkeypatch.setattr(restoring, "_QUEUES_AT_ONCE", 2)
    monkeypatch.setattr(ops, "BACKUP_CAPTURES_MAX", 1)
    run(node, fill)
    back_up(node, repository)
    assert in_new_cluster(repository, check) == [[b"a"], [b"b"], [b"c"]]


def test_missing_users_and_settings_are_restored_with_their_credentials():
    repository, scope = new_repository(), {"date": "20260101", "region": "r"}

    async def prepare(client):
        await client.create_queue("q")
        await client.set_quota(queue="q", messages_per_second=500)
        for user in "bob", "carol":
            await client.create_user(user, PASSWORD)
            await client.grant(user, ["send"], "q")
        await client.set_quota("bob", connections=5)
        token, key = await client.create_token("bob"), await client.create_access_key("bob")
        await call(client, ops.CONFIGURE_CLUSTER(max_moves=7, down_timeout_us=5_000_000))
        await create(client, repository)
        return token, key, await client.signing_key(key.id, **scope), await client.list_quotas()

    async def restored(client):
        await client.create_user("carol")
        await call(client, ops.CONFIGURE_CLUSTER(max_moves=3))
        result = await restore(client, repository, repository.manifest())
        assert (result.queues, result.users) == ({"q": "q"}, ["bob"])
        assert result.settings == ["down_timeout_us"]
        assert [each.name for each in await client.list_users() if not each.grants] == ["carol"]
        return await client.signing_key(key.id, **scope), await client.list_quotas()

    with SecuredWorld("n1") as world:
        token, key, *expected = world.call(prepare)
        with pytest.raises(AccessDenied):
            world.call(lambda client: create(client, new_repository()), "bob")
    with SecuredWorld(seed=2) as world:
        assert list(world.call(restored)) == expected
        world.call(lambda client: client.send("q", b"m"), "bob")
        world.call(lambda client: client.send("q", b"m"), token=token.secret)
        names = {"__audit": "old-audit"}
        world.call(lambda client: restore(client, repository, repository.manifest(), names=names))
    with pytest.raises(InvalidArgument, match="secured"):
        in_new_cluster(repository, lambda client: client.list_queues())


def test_a_state_of_many_parts_and_a_batch_of_several_fragments(node):
    repository, large, count = new_repository(), Random(1).randbytes(2_500_000), 12_000
    ids = [str(number) for number in range(count)]

    async def fill(client):
        options = {"dedup_window": HOUR, "visibility_timeout": HOUR}
        await client.create_queue("q", max_message_bytes=len(large), **options)
        await client.send_many("q", [b"m"] * count, dedup_id=ids)
        await client.send("q", large)
        held = await client.receive("q", max_messages=5_000)
        await client.ack(held[::2])
        for _ in range(3):
            assert await client.lease("q", max_messages=1_000)
        return len(held[::2]), await create(client, repository)

    async def check(client):
        assert (await client.describe_queue("q")).in_flight == 0
        assert (await client.send("q", b"m", dedup_id=ids[-1])).duplicate
        return await drain(client, "q")

    acked, manifest = run(node, fill)
    assert len(manifest.queues[0].partitions[0].state) > 1
    assert in_new_cluster(repository, check) == [*[b"m"] * (count - acked), large]


async def transact(client, source, target, keys):
    """One transaction that takes a message for each key, and sends it on with the next key."""
    await client.send_many(source, keys, keys=keys)
    messages = []
    while len(messages) < len(keys):
        messages += await client.receive(source, max_messages=len(keys), wait=1)
    async with client.transaction() as transaction:
        for message, key in zip(messages, [*keys[1:], keys[0]], strict=True):
            await transaction.ack(message)
            await transaction.send(target, message.body, key=key)
    await asyncio.sleep(1)


@pytest.mark.soak_cases("one number-one queue first")
@pytest.mark.parametrize("first", [None, "b"], ids=["at once", "one queue first"])
@pytest.mark.parametrize(("count", "groups"), [(1, 3), (8, 1)], ids=["one number", "any numbers"])
def test_queues_that_transactions_use_together_stay_together(first, count, groups):
    repository, keys = new_repository(), [b"%d" % number for number in range(count)]

    async def fill(client):
        for name in "base", "a", "other", "b":
            link = {"colocate_with": "base"} if name == "a" else {}
            await client.create_queue(name, partitions=3, **link)
        await client.create_queue("single")
        await transact(client, "a", "b", keys)
        return await create(client, repository)

    async def check(client):
        if first:
            await restore(client, repository, manifest, names={first: first})
        assert (await restore(client, repository, manifest, skip_existing=True)).warnings == []
        again = await create(client, new_repository())
        saved = {each.name: each for each in again.queues}
        assert saved["a"].groups == saved["b"].groups == saved["base"].groups
        assert (len(set(saved["a"].groups)) > 1) == (groups > 1)
        assert saved["a"].family == saved["b"].family != saved["other"].family == 0
        assert saved["a"].reach == manifest.queues[1].reach
        await transact(client, "a", "b", keys)

    with ServerCluster("n1", groups=1) as old:
        manifest = run(old, fill)
    with ServerCluster("n1", groups=3, seed=2) as new:
        run(new, check)


def test_a_copy_does_not_block_moves_of_its_original(node):
    repository = new_repository()

    async def scenario(client):
        await client.create_queue("a")
        await client.create_queue("b", colocate_with="a")
        await transact(client, "a", "b", [b"0"])
        await restore(client, repository, await create(client, repository), names={"a": "copy"})
        (group,) = await groups_of(client, "copy")
        assert await groups_of(client, "a") == [group]
        await move(client, "a", group=3 - group)
        assert await groups_of(client, "b") == [3 - group]

    run(node, scenario)


def test_only_an_administrator_chooses_the_groups_of_a_queue():
    def creating(sets):
        ties = {"sets": sets, "groups": [99], "used_with": 99, "reach": 1}
        return lambda client: call(client, ops.CREATE_QUEUE(name="q", config={}, ties=ties))

    async def prepare(client):
        await client.create_user("bob", PASSWORD)
        await client.grant("bob", ["manage"], "q")

    with SecuredWorld("n1") as world:
        world.call(prepare)
        with pytest.raises(AccessDenied, match="choosing the groups"):
            world.call(creating([0]), "bob")
        for sets in [], [-1]:
            with pytest.raises(InvalidArgument, match="ties"):
                world.call(creating(sets))
        assert world.call(creating([0]))["queue"]["partitions"][0]["group"] != 99
