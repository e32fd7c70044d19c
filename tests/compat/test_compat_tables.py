"""A node splits its kept batches before it lists them for Spark's tables of release 0.5.0."""

import compat_split as split
import pytest
from compat_split_world import SPLIT_JOBS, WHOLE_JOBS, Cluster, table_offsets
from support.server_world import SECOND

from raftq.base.wire.handshake import REMOVED
from raftq.errors import Busy
from raftq.log.storage.kept import merging

pytestmark = [pytest.mark.simulation, pytest.mark.usefixtures("upgraded_clusters")]


@pytest.fixture
def world(released, monkeypatch):
    """Every node keeps the backlog of `jobs` whole, and n3 finds no rewrite worth its cost."""
    plan = merging.plan

    def plan_nothing_on_n3(store, find_live):
        merges = yield from plan(store, find_live)
        return [] if store is world.group("n3", 1).log.kept else merges

    async def fill(client):
        await split.send_jobs(client, "jobs")
        await client.create_queue("filler", audit_retention=0, compression="none")

    monkeypatch.setattr(merging, "plan", plan_nothing_on_n3)
    with Cluster(released, groups=1) as world:
        world.carry_out(fill)
        world.lead("n1")
        world.age("filler", {(name, "jobs"): WHOLE_JOBS for name in world.names})
        yield world
        assert not world.failures


def fail_jobs(world):
    world.carry_out(lambda client: split.fail_some(client, "jobs"))
    list_files(connect(world, "n1"))
    assert world.kept_batches("n1", "jobs") == SPLIT_JOBS
    assert world.kept_batches("n3", "jobs") == WHOLE_JOBS


def connect(world, name, *features, holder="spark"):
    """A connection with a new log lease."""
    connection = world.connect(name, greet=False)
    connection.greet(*features)
    for seconds in (0, 900):
        connection.control(do="log_lease", lease=1, holder=holder, ttl_us=seconds * SECOND)
    return connection


def list_files(connection):
    names = connection.control(do="log_files", group=1, lease=1)["names"]
    return [name for name in names if name.endswith(".kept")]


def check_is_busy(connection, reason):
    with pytest.raises(Busy, match=reason):
        connection.try_control(do="log_files", group=1, lease=1)


def test_the_table_lists_each_message_once_and_a_second_query_rewrites_nothing(world, tmp_path):
    pytest.importorskip("pyspark", reason="pyspark is not installed")
    fail_jobs(world)
    listed = [list_files(connect(world, name)) for name in world.names]
    world.save_as_served(tmp_path)
    assert table_offsets(world.released, tmp_path, "jobs", "one") == split.SPLIT
    assert [list_files(connect(world, name)) for name in world.names] == listed


def test_a_follower_catches_up_first_but_not_for_audits_or_current_clients(world):
    world.isolate("n3")
    fail_jobs(world)
    assert list_files(connect(world, "n3", REMOVED))
    assert list_files(connect(world, "n3", holder="audit"))
    connection = connect(world, "n3")
    check_is_busy(connection, "its leader cannot be asked")
    world.fabric.heal()
    list_files(connection)
    assert world.kept_batches("n3", "jobs") == SPLIT_JOBS


def test_an_idle_follower_ends_the_audit_retention_by_its_leaders_time(world):
    world.carry_out(lambda client: client.update_queue("jobs", audit_retention=120))
    world.carry_out(lambda client: split.fail_some(client, "jobs"))
    list_files(connect(world, "n3"))
    assert world.kept_batches("n3", "jobs") == WHOLE_JOBS
    world.run(120)
    list_files(connect(world, "n3"))
    assert world.kept_batches("n3", "jobs") == SPLIT_JOBS


def test_a_failed_or_long_rewrite_answers_busy_and_a_retry_succeeds(world):
    fail_jobs(world)
    disk = world.machines["n3"].disk
    connection = connect(world, "n3")
    disk.fail_syncs(1, path_contains=".kept")
    check_is_busy(connection, "kept files cannot be written")
    disk.stall(3 * SECOND, path_contains=".kept")
    check_is_busy(connection, "still rewriting")
    list_files(connection)
    assert world.kept_batches("n3", "jobs") == SPLIT_JOBS


def test_a_backup_delays_only_a_replica_that_has_something_to_split(world):
    fail_jobs(world)
    for name in "n1", "n3":
        world.group(name, 1).maintenance.retention.paused_by["cut"] = None
    assert list_files(connect(world, "n1"))
    connection = connect(world, "n3")
    check_is_busy(connection, "while a backup")
    world.group("n3", 1).maintenance.retention.resume("cut")
    list_files(connection)
    assert world.kept_batches("n3", "jobs") == SPLIT_JOBS
