"""`raftq archive` in a simulated cluster: the archive replays to the cluster's state, whatever fails."""

import errno
import math
import random
from contextlib import suppress
from itertools import count, pairwise
from urllib.parse import quote

import pytest
from support.archive_world import DyingStore, archive, catch_up, connector, contents, finish, following, intervals, work
from support.recovery_world import Disaster
from support.secured_world import PASSWORD, SecuredWorld, verifier
from support.server_world import SECOND, ServerCluster
from support.small_segments import SMALL

from raftq.archive import archiver
from raftq.archive import format as formats
from raftq.archive.journal import JournalPace
from raftq.archive.metrics import ArchiveCollector
from raftq.archive.reader import verify_chain
from raftq.archive.repository import ArchiveRepository
from raftq.archive.source import Archive
from raftq.archive.writer import IntervalSizes
from raftq.base.wire import operations as ops
from raftq.broker.queue.machine import QueueMachine
from raftq.copies.backup import credentials
from raftq.errors import (
    AccessDenied,
    AuthenticationFailed,
    Busy,
    Corrupted,
    InvalidArgument,
    MomentOutOfRange,
    OffsetOutOfRange,
)
from raftq.past.catalog import Metadata, catalog_from
from raftq.past.lives import history
from raftq.past.record import replay_to
from raftq.past.states import queue_at
from raftq.sim.backups.store import MemoryStore

LIFE = ["published", "delivered", "acknowledged"]


@pytest.fixture
def world():
    with ServerCluster("n1", groups=1, tuning=SMALL) as made:
        yield made


@pytest.fixture
def store():
    return MemoryStore()


def check_whole(world, store, *, breaks=(), was_killed=False):
    """The chains verify, no file is left over, and each group ends in the cluster's state."""
    repository, used, found = ArchiveRepository(store), set(), set()
    chain = verify_chain(repository)
    assert (chain.damage, chain.head_problem) == ([], "")
    for group, log in chain.contents().logs.items():
        line = log.intervals
        assert all(b.after or a.end == b.start for a, b in pairwise(line))
        found.update(each.after.kind for each in line if each.after)
        for each in line:
            assert len(list(repository.entries(each))) == each.entries
            used.update(file.name for file in each.stored_files)
        if group:
            replay = finish(world, replay_to(Archive(store).record(group), QueueMachine()))
            assert replay.machine.digest() == world.group(world.leader(group), group).machine.digest()
    stored = {name for name in store.files if name.startswith("log-")}
    assert stored >= used if was_killed else stored == used
    assert found == set(breaks)


def life(world, store, offset, queue="jobs", **options):
    return [each.what for each in finish(world, history(Archive(store), queue, offset, **options))]


def test_history_and_states_equal_the_clusters_and_outlive_the_queue(world, store):
    work(world, 20, partitions=1)
    archive(world, store)
    moment = world.client_environment.clock.wall() / SECOND
    work(world, 20)

    async def ask(source):
        lives = [await history(source, "jobs", offset) for offset in range(40)]
        return (lives, await queue_at(source, "jobs", time=moment), await queue_at(source, "jobs", index=40))

    async def ask_cluster():
        async with connector(world)() as cluster:
            return await ask(cluster)

    expected = finish(world, ask_cluster())
    world.carry_out(lambda client: client.delete_queue("jobs"))
    archive(world, store)
    assert len(intervals(store, 1)) > 3
    assert finish(world, ask(Archive(store))) == expected
    check_whole(world, store)


@pytest.mark.parametrize("prunes", [False, True])
def test_the_archiver_resumes_after_a_kill_at_every_store_operation(world, store, prunes):
    work(world, 15, partitions=1)
    if prunes:
        archive(world, store)
    work(world, 5)
    world.run(3)
    options = {"keep_for": 2} if prunes else {}
    for changes in count():
        dying = DyingStore(store.files, changes)
        try:
            archive(world, dying, sizes=IntervalSizes(interval_entries=30, chunk_bytes=3_000), **options)
            break
        except OSError:
            dying.left = 10**9
        archive(world, dying, **options)
        check_whole(world, dying, was_killed=True)
    assert changes > 10


def test_following_survives_failovers_new_groups_and_compaction(store):
    with ServerCluster(groups=1, tuning=SMALL) as world:
        work(world, 1, audit_retention=0)
        with following(world, store) as job:
            for group in (1, 0):
                work(world, 25, size=4_000)
                world.kill(gone := world.leader(group))
                work(world, 10, size=4_000)
                world.start(gone)
                catch_up(world, job)
            work(world, 40, "own", size=4_000, dedicated=True, audit_retention=0)
            world.run(20)
            catch_up(world, job)
            assert world.group(world.leader(1), 1).log.extent.gone_through > 50
            check_whole(world, store)
            assert life(world, store, 3) == life(world, store, 0, "own") == LIFE
            assert job.stats.groups == 3


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(2, 101))])
def test_random_faults_of_the_store_and_a_node_leave_no_gap(store, seed):
    draw = random.Random(seed)
    with ServerCluster(groups=1, seed=seed, tuning=SMALL) as world:
        faults = [
            (world.kill, world.start),
            (lambda n: world.nodes.pop(n) and world.machines[n].power_loss(), world.start),
            (world.isolate, lambda _: world.fabric.heal()),
            (lambda n: world.machines[n].pause(), lambda n: world.machines[n].resume()),
        ]
        work(world, 1, audit_retention=0)
        with following(world, store) as job:
            for _ in range(5):
                (begin, end), name = draw.choice(faults), draw.choice(world.names)
                store.files_max = draw.choice([None, 0, len(store.files) + 1])
                begin(name)
                work(world, draw.randrange(25), size=4_000)
                end(name)
                world.run(draw.uniform(0, 8))
            store.files_max = None
            work(world, 30, size=4_000)
            catch_up(world, job)
            world.run(20)
            catch_up(world, job)
            check_whole(world, store, was_killed=True)
            assert all(world.group(name, 1).log.extent.gone_through for name in world.names)


def test_the_lag_rises_while_the_store_is_full_and_the_lease_holds(world, store, monkeypatch):
    monkeypatch.setattr(archiver, "LEASE_SECONDS", 10)

    def lag():
        return next(ArchiveCollector(job.stats).collect()).samples[0].value

    work(world, 1, audit_retention=0)
    with following(world, store) as job:
        store.files_max = 0
        work(world, 60, size=4_000)
        world.run(15)
        world.kill("n1")
        world.start()
        world.run(15)
        assert lag() > 30
        assert "No space" in job.warnings[-1]
        store.files_max = None
        catch_up(world, job)
        assert lag() < 1
        assert job.stats.gaps == 0


def lease_count(world, name="n1"):
    return len(world.nodes[name].context.log_leases.leases)


def test_the_lease_holds_while_no_majority_is_left(store, monkeypatch):
    monkeypatch.setattr(archiver, "LEASE_SECONDS", 20)
    with ServerCluster(groups=1, tuning=SMALL) as world, following(world, store):
        world.kill("n2")
        world.kill("n3")
        for _ in range(20):
            world.run(5)
            assert lease_count(world) == 1


def test_restarts_of_the_archiver_while_the_store_is_down_leave_no_gap(world, store, monkeypatch):
    monkeypatch.setattr(archiver, "LEASE_SECONDS", 20)
    work(world, 1, audit_retention=0)
    with following(world, store):
        pass
    store.files_max = 0
    for _ in range(6):
        with pytest.raises(OSError, match="No space"):
            archive(world, store, follow=True)
        work(world, 20, size=4_000)
        world.run(10)
    store.files_max = None
    with following(world, store) as job:
        assert lease_count(world) == 1
        with pytest.raises(Busy):
            archive(world, store, machine="b", follow=True)
        assert lease_count(world) == 1, "an archiver that is refused keeps nothing"
        world.run(60)  # The leader still appends entries, which release the settled messages.
        catch_up(world, job)
    check_whole(world, store)


@pytest.mark.parametrize("is_new_group", [False, True])
def test_entries_that_a_replaced_leader_lacks_come_from_another_replica(store, is_new_group):
    with ServerCluster(groups=1, tuning=SMALL) as world:
        work(world, 1, audit_retention=0)
        with following(world, store) as job:
            store.files_max = 0
            queue = "own" if is_new_group else "jobs"
            group = 2 if is_new_group else 1
            work(world, 0, queue, audit_retention=0, dedicated=is_new_group)
            work(world, 60, queue, size=4_000)
            # A leader that has the entries in memory would send those instead of a snapshot.
            for name in world.names:
                world.kill(name)
                world.start(name)
                world.run(3)
            world.kill("n1")
            world.wipe("n1")
            world.start("n1")
            world.run(3)
            world.carry_out(lambda client: client.replace_node("n1"))
            world.run(20)
            work(world, 40, queue, size=4_000)
            world.carry_out(lambda client: client._call(ops.TRANSFER_LEADER(group=group, name="n1")))
            world.run(1)
            assert world.leader(group) == "n1"
            assert world.group("n1", group).log.extent.gone_through > 100
            store.files_max = None
            catch_up(world, job)
            check_whole(world, store, was_killed=True)


class SmallVolume(MemoryStore):
    bytes_max = math.inf

    def write(self, name, data):
        if sum(map(len, self.files.values())) + len(data) > self.bytes_max:
            raise OSError(errno.ENOSPC, "No space left on device", name)
        super().write(name, data)


def test_a_prune_makes_room_on_a_full_volume(world):
    store = SmallVolume()
    work(world, 30, size=4_000, partitions=1)
    archive(world, store)
    world.run(30)
    work(world, 10, size=4_000)
    store.bytes_max = sum(map(len, store.files.values())) + 10_000
    with pytest.raises(OSError, match="No space"):
        archive(world, store)
    archive(world, store, keep_for=20)
    check_whole(world, store, was_killed=True)
    assert life(world, store, 39) == LIFE


@pytest.mark.parametrize("restarts", [False, True])
def test_no_message_outlives_its_prune_in_a_draft_whose_deletion_was_refused(world, store, restarts):
    def refuse(_):
        raise AccessDenied("no deletes")

    def has_secret():
        return any(b"secret" in data for data in map(plain_bytes, store.files.values()))

    def plain_bytes(data):
        if not data.startswith(b"raftq-archive"):
            return data
        with suppress(Corrupted):
            steps = formats.decode("", data, formats.ArchiveRecord).steps
            return b"".join(file.inline for step in steps for file in getattr(step, "files", ()))
        return b""

    def keep_busy(job, rounds):
        for _ in range(rounds):
            work(world, 1)
            catch_up(world, job)

    work(world, 1, partitions=1)
    with following(world, store, keep_for=40) as job:
        store.delete = refuse
        world.carry_out(lambda client: client.send("jobs", b"secret"))
        keep_busy(job, 12)
        assert has_secret()
        if not restarts:
            del store.delete
            world.run(600)  # The pause after a refused prune.
            keep_busy(job, 8)
            assert not has_secret()
    if restarts:
        del store.delete
        world.run(60)
        archive(world, store, keep_for=40)
        assert not has_secret()


def test_a_name_stands_for_the_queue_that_a_restore_has_left(store):
    def create_and_archive(world, *names):
        for sent, name in enumerate(names, start=1):
            work(world, sent, name, partitions=1)
        archive(world, store)

    with ServerCluster("n1", groups=1) as world:
        work(world, 1, partitions=1)
        world.carry_out(lambda client: client.delete_queue("jobs"))
        create_and_archive(world, "other", "jobs", "mail")
    # The same seed gives a cluster with the same id, like one that was put back to before the deletion.
    with ServerCluster("n1", groups=1) as restored:
        work(restored, 1, partitions=1)
        restored.run(20)
        work(restored, 4)
        create_and_archive(restored, "mail")
        moment = contents(store).until // 1_000 / 1_000
        for name, sent in (("jobs", 5), ("mail", 1)):
            [partition] = finish(restored, queue_at(Archive(store), name, time=moment))
            assert partition.next_offset == sent
            assert life(restored, store, sent - 1, name) == LIFE
        catalog = catalog_from(Metadata(contents(store).groups, contents(store).queues))
        assert [catalog.queue_id(name) for name in ("jobs", "mail")] == [1, 2]


def test_a_time_that_the_archiver_missed_before_a_restore_is_refused(store):
    with ServerCluster("n1", groups=1) as world:
        work(world, 1, partitions=1)
        work(world, 5)
        archive(world, store)
        seen_at = contents(store).until // 1_000 / 1_000
    with ServerCluster("n1", groups=1) as restored:
        work(restored, 1, partitions=1)
        restored.run(20)
        work(restored, 3)
        archive(restored, store)
        assert finish(restored, queue_at(Archive(store), "jobs", time=seen_at))[0].next_offset == 6
        with pytest.raises(MomentOutOfRange, match="another log"):
            finish(restored, queue_at(Archive(store), "jobs", time=seen_at + 5))


def test_a_lapsed_lease_leaves_a_gap_with_its_times(world, store, monkeypatch):
    monkeypatch.setattr(archiver, "LEASE_SECONDS", 10)
    work(world, 3, audit_retention=0)
    with following(world, store):
        pass
    work(world, 60, size=4_000)
    work(world, 60, "own", size=4_000, dedicated=True, audit_retention=0)
    world.run(20)
    work(world, 1)
    job = archive(world, store)
    assert sorted(each[:17] for each in job.warnings) == ["group 1: gap from", "group 2: gap from"]
    check_whole(world, store, breaks=["gap"])
    assert life(world, store, 0) == life(world, store, 63) == LIFE
    with pytest.raises(MomentOutOfRange, match=r"gap in group 1, from entry \d+ \(\d{4}-"):
        finish(world, queue_at(Archive(store), "jobs", index=30))


def test_following_goes_on_after_a_forced_recovery_that_reuses_indexes(store):
    with Disaster(3) as world:
        world.send()
        with following(world, store) as job:
            world.run(1)  # The quorum may have acknowledged that message without n1.
            world.kill("n1")
            for _ in range(4):
                world.send()
            world.run(0.2)  # The client's clock can be behind the nodes'.
            moment = world.client_environment.clock.wall() / SECOND
            world.run(2)
            world.send()
            catch_up(world, job)
            world.lose("n2", "n3")
            world.recover("n1", [0, 1, 2, 3])
            world.new_client()
            world.send(*[0] * 12)
            catch_up(world, job)
            check_whole(world, store, breaks=["fork"])
            assert len(contents(store).origin.clusters) == 2
            floor = world.group("n1", 1).machine.floor
            after = [floor + 12, floor, floor]
            for time, ends in ((moment, [5, 5, 5]), (job.stats.until // 1_000 / 1_000, after)):
                found = finish(world, queue_at(Archive(store), "q", time=time))
                assert [each.next_offset for each in found] == ends


def test_pruning_keeps_what_is_recent_and_empties_an_idle_group(world, store):
    work(world, 20, partitions=1)
    with following(world, store, keep_for=20, pace=JournalPace()) as job:
        world.run(20 + 2 * archiver.ROUND_SECONDS)
        assert [each.entries for each in intervals(store, 1)] == [0]
        work(world, 2)
        world.run(12)
        assert job.stats.pruned > 2
        check_whole(world, store)
        assert life(world, store, 20) == LIFE
        with pytest.raises(OffsetOutOfRange, match="no longer retained"):
            life(world, store, 0)


def test_a_reader_survives_the_replacement_of_drafts(world, store):
    work(world, 1, partitions=1)
    with following(world, store) as job:
        work(world, 1)
        catch_up(world, job)
        [before] = intervals(store, 1)
        assert before.chunks[-1].inline
        job.stopping.set()
        world.until(lambda: not store.names("locks"), 1)
    assert store.names("archive") == ["head"]
    assert len(list(ArchiveRepository(store).entries(before))) == before.entries


def test_a_stop_copies_what_is_left(world, store):
    with following(world, store) as job:
        work(world, 1, partitions=1)
        applied = world.group("n1", 1).applied_index
        assert intervals(store, 1)[-1].end.index < applied
        job.stopping.set()
        world.until(lambda: not store.names("locks"), 0.5)
    assert intervals(store, 1)[-1].end.index >= applied
    assert life(world, store, 0) == LIFE
    assert job.stats.entries == sum(intervals(store, group)[-1].end.index for group in (0, 1))


def test_a_damaged_archive_is_continued(world, store):
    work(world, 2, partitions=1)
    archive(world, store)
    del store.files[intervals(store, 1)[0].chunks[0].name]
    work(world, 1)
    archive(world, store)
    assert life(world, store, 2) == LIFE


def test_credentials_that_may_not_delete_suffice(world, store):
    def refuse(_):
        raise AccessDenied("no deletes")

    store.delete = refuse
    with following(world, store) as job:
        for _ in range(4):
            work(world, 1, partitions=1)
            catch_up(world, job)
        assert life(world, store, 3) == LIFE


def test_a_second_archiver_and_another_cluster_are_refused(world, store):
    with following(world, store), pytest.raises(Busy, match="`raftq archive` is running"):
        archive(world, store, machine="b")
    with ServerCluster("n1", seed=5) as other, pytest.raises(InvalidArgument, match="its own DEST"):
        archive(other, store)


def test_credentials_need_a_passphrase_in_a_shared_store(monkeypatch):
    monkeypatch.setitem(credentials._SCRYPT, "n", 2)
    login = f"admin:{quote(PASSWORD)}@"
    private, shared, without = MemoryStore(), MemoryStore(), MemoryStore()
    shared.is_private = without.is_private = False
    with SecuredWorld("n1", groups=1) as world:
        world.call(lambda client: client.create_queue("jobs"))
        world.call(lambda client: client.send("jobs", b"x"))
        with pytest.raises(InvalidArgument, match="give a passphrase"):
            archive(world, shared, login=login)
        archive(world, private, login=login)
        archive(world, without, login=login, with_users=False)
        archive(world, shared, login=login, passphrase="right")
        world.call(lambda client: client.create_queue("more"))
        archive(world, shared, login=login, passphrase="right")
        assert intervals(shared, 0)[-1].snapshot
        for wrong in (None, "wrong"):
            with pytest.raises(AuthenticationFailed, match="passphrase"):
                archive(world, shared, login=login, passphrase=wrong)
        for each in (private, shared, without):
            assert (verifier().encode() in b"".join(each.files.values())) == (each is private)
            assert life(world, each, 0) == ["published"]


def test_following_waits_for_a_token_file_to_be_renewed(store, monkeypatch, tmp_path):
    def write_token(**options):
        path.write_text(world.call(lambda client: client.create_token(**options)).secret)

    path = tmp_path / "token"
    monkeypatch.setenv("RAFTQ_TOKEN_FILE", str(path))
    monkeypatch.setattr("raftq.archive.retries._RETRY_REFUSALS_US", 0)
    with SecuredWorld("n1", groups=1) as world:
        write_token(expires_in=8)
        with following(world, store) as job:
            world.until(lambda: len(job.warnings) >= 3, 120)
            assert "waiting for new credentials" in job.warnings[-1]
            # A token that never worked is a mistake, which a new run shows at once.
            with pytest.raises(AuthenticationFailed):
                archive(world, MemoryStore(), follow=True)
            write_token()
            catch_up(world, job)


def test_following_ends_when_a_token_expires_that_cannot_be_renewed(store):
    with SecuredWorld("n1", groups=1) as world:
        token = world.call(lambda client: client.create_token(expires_in=8))
        with pytest.raises(AuthenticationFailed):
            archive(world, store, login=f"{token.secret}@", follow=True)
        assert contents(store).logs
