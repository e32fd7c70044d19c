"""What happens in the middle of a round, or to one clock, costs an archive no entry and no secret."""

import asyncio
from urllib.parse import quote

import pytest
from support.archive_world import archive, contents, intervals, work
from support.secured_world import PASSWORD, verifier
from support.server_moves import call
from support.server_world import CLIENT_PORT, SECOND, ServerCluster

from raftq.archive import journal
from raftq.archive.group_writer import IntervalSizes
from raftq.archive.rounds import ArchiverRounds
from raftq.base.wire import operations as ops
from raftq.client.client import AsyncClient
from raftq.errors import Busy
from raftq.sim.backups.copy_sites import MemoryStore

HOUR = 3_600


@pytest.fixture
def world():
    with ServerCluster("n1", groups=2) as made:
        work(made, 8, partitions=2)
        yield made


@pytest.fixture
def store():
    return MemoryStore()


def test_a_first_user_who_is_created_during_a_round_stays_out_of_a_shared_store(world, store, monkeypatch):
    copy_groups = ArchiverRounds._copy_groups

    async def create_user_and_copy(rounds, *arguments):
        async with AsyncClient(f"n1:{CLIENT_PORT}", outside=world.client_environment) as client:
            await call(client, ops.CREATE_USER(user="admin", verifier=verifier()))
        return await copy_groups(rounds, *arguments)

    store.is_private = False
    monkeypatch.setattr(ArchiverRounds, "_copy_groups", create_user_and_copy)
    archive(world, store, login=f"admin:{quote(PASSWORD)}@")
    assert world.nodes["n1"].metadata.machine.is_secured
    assert intervals(store, 0)[-1].entries
    assert not [name for name, data in store.files.items() if verifier().encode() in data]


def test_the_log_lease_never_passes_what_a_slow_store_has_committed(world, store, monkeypatch):
    commit = ArchiverRounds._commit
    uncommitted_entries = []

    async def slow_offload(function, *arguments):
        await asyncio.sleep(0.05)
        return function(*arguments)

    async def commit_and_check(rounds, **options):
        await commit(rounds, **options)
        for group, log in contents(store).logs.items():
            stored_end = log.current.end.index
            copied_end = rounds._journal.contents.logs[group].current.end.index
            uncommitted_entries.append(copied_end - stored_end)
            assert rounds._lease.after[group] <= stored_end

    monkeypatch.setattr(journal, "offload", slow_offload)
    monkeypatch.setattr(ArchiverRounds, "_commit", commit_and_check)
    archive(world, store, sizes=IntervalSizes(chunk_bytes=500))
    assert any(uncommitted_entries), "no group was copied during a commit"


def test_a_record_that_a_rival_writes_after_the_last_check_is_not_replaced(world, store, monkeypatch):
    append = journal.Journal._append
    contested = []

    def append_after_rival(self, name, data):
        contested.append(name)
        monkeypatch.setattr(self, "_check_tip", lambda: store.write(name, b"the rival's record"))
        return append(self, name, data)

    monkeypatch.setattr(journal.Journal, "_append", append_after_rival)
    with pytest.raises(Busy, match="another archiver has written"):
        archive(world, store)
    assert [store.read(name) for name in contested] == [b"the rival's record"]


@pytest.mark.parametrize("machine", ["client", "n1"])
def test_one_clock_that_is_ahead_prunes_nothing(world, store, machine):
    archive(world, store)
    world.machines[machine].clock.jump_wall(24 * HOUR * SECOND)
    world.run(35)  # Log time follows a jump only once it has lasted.
    assert archive(world, store, keep_for=HOUR).stats.pruned == 0
    assert intervals(store, 1)[0].start.index == 0
