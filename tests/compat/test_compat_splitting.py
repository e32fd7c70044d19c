"""The tools of release 0.5.0, in a simulated cluster in which some replicas have split batches and others have not."""

import asyncio
from importlib import import_module
from types import SimpleNamespace

import compat_split as split
import pytest
from compat_processes import FOURTH, load_client
from compat_split_world import SPLIT_EVENTS, SPLIT_JOBS, WHOLE_JOBS, Cluster, table_offsets
from support.server_moves import groups_of, move
from support.server_world import CLIENT_PORT
from support.standby_world import sync

from raftq import AsyncClient
from raftq.sim.backups.store import MemoryStore

pytestmark = pytest.mark.simulation


def tools(released):
    async def sync(source, target, patterns="jobs,events"):
        await released("standby.mirror").StandbyMirror(source, target, patterns).run(once=True)

    repository = released("backup.repository").Repository(MemoryStore())
    return SimpleNamespace(
        sync=sync,
        back_up=lambda client: released("backup.create").create(client, repository),
        restore=lambda client: released("backup.restore").restore(client, repository, repository.manifest()),
    )


async def check_copy(_, client):
    await split.check_log(client, "events")
    await split.consume_letters(client, "jobs")


@pytest.mark.usefixtures("upgraded_clusters")
def test_released_clients_backups_and_standbys_work_under_either_kind_of_leader(released):
    """The last batch of the standby `early` is an original, and that of `late` is a single."""
    old = tools(released)

    async def fill(client, early):
        await split.send_jobs(client, "jobs")
        await split.fill_log(client, "events")
        await client.create_queue("filler", audit_retention=0, compression="none")
        await old.sync(client, early)
        await old.back_up(client)
        await split.fail_some(client, "jobs")

    async def use_all(client, *standbys):
        await split.check_letters(client, "jobs")
        await split.check_log(client, "events")
        await old.back_up(client)
        for standby in standbys:
            await old.sync(client, standby)

    async def promote(_, standby):
        await standby.cluster.promote("*")

    with Cluster(released, groups=1) as world:
        early, late, restored = map(world.site, ("early", "late", "restored"))
        world.keep_whole("n1", 1)
        world.use(fill, early)
        world.lead("n2")
        expected = {("n1", "jobs"): WHOLE_JOBS, ("n2", "jobs"): SPLIT_JOBS}
        world.age("filler", expected | {("n2", "events"): SPLIT_EVENTS})
        for leader in "n2", "n1", "n2":
            world.lead(leader)
            world.use(use_all, early, late)
            assert world.leader(1) == leader
        for standby in early, late:
            world.use(promote, standby)
            world.use(check_copy, standby)
        world.use(lambda _, client: old.restore(client), restored)
        world.use(check_copy, restored)
        world.use(lambda client: check_copy(None, client))
        assert world.group("n2", 1).machine.level == 5
        assert not world.failures


@pytest.mark.soak
def test_a_released_standby_and_mirror_survive_a_change_of_leader(released):
    async def fill(client):
        await split.send_jobs(client, "jobs")
        await split.fail_some(client, "jobs")
        await client.create_queue("filler", audit_retention=0, compression="none")

    async def follow(client, standby):
        mirror = released("standby.mirror").StandbyMirror(client, standby, "jobs")
        running = asyncio.ensure_future(mirror.run())
        for leader in "n1", "n2":
            await asyncio.sleep(3)
            await client.cluster.transfer(1, leader)
            await asyncio.sleep(3)
            await client.send("jobs", b"later")
            await client.ack(await client.receive("jobs", wait=60))
        await asyncio.sleep(3)
        assert not running.done()
        assert mirror.progress.queues["jobs"].problem is None
        running.cancel()
        await standby.cluster.promote("jobs")
        assert (await standby.describe_queue("jobs")).partitions[0].next_offset == 162
        await split.consume_letters(standby, "jobs")

    async def republish(_, target):
        await world.mirror("jobs")
        copies = [each.body async for each in target.reader("jobs", follow=False)]
        assert [body for body in copies if body in split.LETTERS] == split.LETTERS

    with Cluster(released, groups=1) as world:
        world.keep_whole("n1", 1)
        world.use(fill)
        world.lead("n2")
        world.age("filler", {("n1", "jobs"): WHOLE_JOBS, ("n2", "jobs"): SPLIT_JOBS})
        world.use(follow, world.site("standby"))
        world.use(republish, world.site("target"))


@pytest.mark.soak
@pytest.mark.usefixtures("upgraded_clusters")
def test_released_audits_and_tables_read_replicas_that_differ(released, tmp_path):
    """The whole replica is the first of one group, and the last of the other."""
    pytest.importorskip("pyspark", reason="pyspark is not installed")

    ledger = tmp_path / "ledger"
    whole_on = {"a": "n1", "b": "n3"}

    async def fill(client):
        for queue in whole_on:
            await split.send_jobs(client, queue)
            await split.fail_some(client, queue)
        for queue in whole_on:
            options = {"audit_retention": 0, "compression": "none", "colocate_with": queue}
            await client.create_queue(f"{queue}-filler", **options)

    async def back_up(client):
        store = released("env.stores").open_store(str(tmp_path / "backup"))
        await released("backup.create").create(client, released("backup.repository").Repository(store))

    def audit(path):
        report = released("spark.run").audit_with(None, path, ledger=ledger, machine_entries_max=0)
        findings = [each for audit in report.audits for each in audit.findings]
        assert [each for each in findings if not each.is_note] == []
        assert report.verdict == "passed", report
        return {each.name: each.figures for each in report.audits}

    with Cluster(released, groups=2) as world:
        world.keep_whole("n1", 1)
        world.keep_whole("n3", 2)
        world.use(fill, ledger=ledger)
        if world.nodes["n1"].metadata.queue("a").groups[0] == 2:
            whole_on = {"a": "n3", "b": "n1"}
        for queue, name in whole_on.items():
            world.age(f"{queue}-filler", {(name, queue): WHOLE_JOBS, ("n2", queue): SPLIT_JOBS})
        for group in 1, 2:
            world.lead("n2", group)
        world.save_as_served(tmp_path / "differing")
        world.use(back_up)

        async def move_a(client):
            [source] = await groups_of(client, "a")
            await move(client, "a", group=3 - source)

        world.carry_out(move_a)
        world.save_as_served(tmp_path / "moved")
    sent = len(whole_on) * len(split.JOBS)
    assert audit(tmp_path / "differing")["acknowledged"]["bodies_compared"] == sent
    assert audit(tmp_path / "moved")["moves"]["batches_compared"]
    assert audit(tmp_path / "backup")["acknowledged"]["present"] == len(whole_on) * len(split.SPLIT)
    everything = list(range(len(split.JOBS)))
    for root in tmp_path / "differing", tmp_path / "moved":
        for queue, name in whole_on.items():
            # These files were not listed by their nodes, which would have split them (`test_compat_tables.py`).
            repeated = [] if name == "n1" else split.DEAD[2:]
            assert table_offsets(released, root, queue, "one") == sorted(everything + repeated)
            per_replica = table_offsets(released, root, queue, "all")
            assert per_replica == sorted(everything + 2 * split.SPLIT)


@pytest.mark.soak
def test_the_release_before_it_backs_up_singles_with_an_unfolded_state(tree_of, tmp_path, monkeypatch):
    def fourth(name):
        return import_module(f"raftq_unfolded.{name}")

    async def fill(client):
        await split.send_jobs(client, "jobs")
        await split.fail_some(client, "jobs")
        await client.create_queue("filler", audit_retention=0, compression="none")

    async def copy(client, other):
        await old.back_up(client)
        await old.restore(other)
        await split.consume_letters(other, "jobs")

    load_client(tree_of(FOURTH), "raftq_unfolded", tmp_path, monkeypatch)
    old = tools(fourth)
    with Cluster(fourth, "n1", groups=1) as world:
        world.use(fill)
        world.age("filler", {("n1", "jobs"): SPLIT_JOBS})
        assert any(each.bounds.folded for each in world.group("n1", 1).machine._state.partitions.values())
        world.use(copy, world.site("restored"))


def test_after_a_deletion_its_copies_refuse_and_its_reader_raises_once_for_each_gap(released):
    """The deletion leaves only the first message of the batch, which then becomes a single."""
    old, errors = tools(released), released("errors")

    async def fill(client, standby):
        options = {"audit_retention": 0, "compression": "none"}
        await client.create_queue("events", retain="log", index_keys=True, **options)
        await client.create_queue("filler", **options)
        keys = [b"stays", *[b"deleted"] * (split.BATCH - 1)]
        await client.send_many("events", split.EVENTS, keys=keys)
        await old.sync(client, standby, "events")
        await client.send("events", b"last", key=b"stays")

    async def use(client, standby):
        for copy in old.sync(client, standby, "events"), old.back_up(client):
            with pytest.raises(errors.UnsupportedVersion, match="upgrade raftq"):
                await copy
        found = await client.read_key("events", b"stays")
        assert [each.body for each in found.messages] == [split.EVENTS[0], b"last"]
        assert not (await client.read_key("events", b"deleted")).messages
        reader = client.reader("events", follow=False)
        assert (await anext(reader)).offset == 0
        with pytest.raises(errors.OffsetOutOfRange):
            await anext(reader)
        assert [each.offset async for each in reader] == [split.BATCH]
        with pytest.raises(errors.OffsetOutOfRange):
            await world.mirror("events")

    async def follow_with_current_mirror(client):
        async with AsyncClient(f"standby:{CLIENT_PORT}", outside=world.client_environment) as other:
            await sync(client, other, "events")
            await other.cluster.promote("events")
            assert [each.offset async for each in other.reader("events", follow=False)] == [0, 40]

    with Cluster(released, "n1", groups=1) as world:
        standby = world.site("standby")
        world.site("target")
        world.use(fill, standby)
        world.carry_out(lambda client: client.delete_key("events", b"deleted"))
        world.age("filler", {("n1", "events"): [(0, 1), (split.BATCH, 1)]})
        world.use(use, standby)
        world.carry_out(follow_with_current_mirror)
