"""Log leases are limited by user, end with their owner's permission, and obey an administrator."""

import pytest
from support.archive_world import DyingStore, catch_up, following
from support.leased_logs import TUNING, churn, deferred
from support.secured_world import SecuredWorld
from support.server_world import NAMES, SECOND, ServerCluster

from raftq import AccessDenied, InvalidArgument
from raftq.base.wire import cbor
from raftq.broker.server import log_leases
from raftq.log.storage import small_file

ARCHIVER = {"holder": "archive", "hold_others": True}
one_node = pytest.mark.parametrize("world", [["n1"]], indirect=True, ids=["n1"])


@pytest.fixture
def world(request):
    with SecuredWorld(*getattr(request, "param", NAMES), groups=1) as world:
        world.add_user("tool", audit="*")
        yield world
        assert world.failures == []


@pytest.fixture
def small_limits(monkeypatch):
    monkeypatch.setattr(log_leases, "LEASES_MAX", 12)
    monkeypatch.setattr(log_leases, "LEASES_RESERVED", 2)
    monkeypatch.setattr(log_leases, "LEASES_PER_USER_MAX", 6)


def take(wire, number=7, **changes):
    """Returns why the log lease is refused, or None."""
    fields = {"lease": number, "holder": "test", "ttl_us": 3_600 * SECOND} | changes
    return wire.control(do="log_lease", **fields)["refused"]


def take_all(wire, **changes):
    """Returns how many log leases were granted before the first refusal."""
    return next(count for count in range(300) if take(wire, 1_000 + count, **changes))


def take_everywhere(world, user="tool", number=7, **changes):
    return [take(world.login(user, name), number, **changes) for name in NAMES]


def held(world, name):
    return [(each["owner"], each["holder"]) for each in world.nodes[name].context.log_leases.describe()]


def listed(world, **options):
    return world.call(lambda admin: admin.cluster.log_leases(), **options)


def end(world, lease_id=None, **selection):
    return world.call(lambda admin: admin.cluster.end_log_leases(lease_id, **selection))


def restart(world, name):
    world.kill(name)
    world.start(name)
    world.run(3)


def take_permission(world, how):
    async def scenario(admin):
        if how.startswith("revoke"):
            await admin.revoke("tool", ["audit"])
        else:
            await admin.delete_user("tool")
        if how == "delete and create":
            await admin.create_user("tool")
        if " and " in how:
            await admin.grant("tool", ["audit"])

    world.call(scenario)


@one_node
def test_one_auditor_gets_a_quarter_and_can_still_renew_and_archive(world):
    tool = world.login("tool")
    assert take_all(tool, hold_others=True) == 64
    assert "user 'tool' has 64 log leases" in take(tool)
    assert take(tool, 1_000) is None
    assert take(tool, 1, **ARCHIVER) is None
    assert "has 64 log leases" in take(tool, 1), "renaming would make room for another archiver"
    assert take_all(world.login()) == 256 - 65


@pytest.mark.usefixtures("small_limits")
@one_node
def test_a_user_at_the_limit_trades_the_most_idle_spark_query_for_a_new_reader(world):
    world.add_user("other", audit="*")
    tool = world.login("tool")
    assert take(world.login("other"), holder="spark") is None
    assert take(tool, 1, holder="audit") is None
    assert take_all(tool, holder="spark") == 5, "queries that may be running keep theirs"
    world.run(log_leases.IDLE_QUERY_US / SECOND + 1)
    tool = world.login("tool")
    tool.control(do="log_files", lease=1_000)
    assert [take(tool, number) for number in (2, 3, 4, 5)] == [None] * 4
    assert "has 6 log leases" in take(tool, 6)
    leases = world.nodes["n1"].context.log_leases.leases
    assert sorted(key.number for key in leases) == [1, 2, 3, 4, 5, 7, 1_000]


@pytest.mark.usefixtures("small_limits")
@one_node
def test_a_full_node_has_room_for_an_administrator_and_for_archivers(world):
    counts = []
    for name in "abcde":
        world.add_user(name, audit="*")
        counts.append(take_all(world.login(name)))
    assert counts == [6, 4, 1, 1, 0]
    assert take_all(world.login()) == 1
    assert take_all(world.login("tool"), **ARCHIVER) == 4


@pytest.mark.usefixtures("small_limits")
def test_an_open_cluster_has_no_limit_by_user_and_its_leases_outlast_securing():
    with SecuredWorld("n1", secured=False, groups=1) as world:
        wire = world.connect_tool()
        assert take_all(wire) == 12
        assert take(wire, **ARCHIVER) is None
        assert len(end(world, "0-1000")["ended"]) == 1
        world.call(lambda client: client.create_user("admin", "correct horse"), None)
        restart(world, "n1")
        assert held(world, "n1") == [(None, "archive")]
        assert len(end(world, "0-7")["ended"]) == 1


@one_node
def test_positions_in_groups_that_do_not_exist_are_not_kept(world):
    take(world.login("tool"), after=[[group, 5] for group in range(1, 1_000)])
    [lease] = world.nodes["n1"].context.log_leases.leases.values()
    assert lease.after == {1: 5}


@pytest.mark.parametrize("how", ["revoke", "delete", "revoke and grant", "delete and create"])
def test_leases_end_with_the_permission(world, how):
    take_everywhere(world, **ARCHIVER)
    take_everywhere(world, "admin")
    take_permission(world, how)
    world.until(lambda: all(held(world, name) == [("admin", "test")] for name in NAMES), 2)
    ends = [each for each in world.records("__audit") if each["action"] == "log_lease_ended"]
    assert sorted((each["node"], each["details"]["owner"]) for each in ends) == [(name, "tool") for name in NAMES]
    world.kill("n1")
    world.start("n1")
    assert held(world, "n1") == []


@pytest.mark.parametrize("how", ["revoke", "delete", "delete and create"])
def test_a_stored_lease_ends_if_the_permission_went_while_the_node_was_down(world, how):
    take_everywhere(world, **ARCHIVER)
    world.kill("n3")
    take_permission(world, how)
    world.start("n3")
    assert held(world, "n3")
    world.until(lambda: not held(world, "n3"))


def test_old_metadata_does_not_end_a_stored_lease(world):
    # A replica that restarts without a leader does not know that its last entry is committed.
    take_permission(world, "revoke and grant")
    take_everywhere(world, **ARCHIVER)
    for name in NAMES:
        world.kill(name)
    world.start("n3")
    world.run(10)
    assert world.nodes["n3"].metadata.machine.directory.accounts["tool"].grants == ()
    assert held(world, "n3") == [("tool", "archive")]
    world.start("n1", "n2")
    world.run(5)
    assert [held(world, name) for name in NAMES] == [[("tool", "archive")]] * 3


@one_node
def test_the_status_names_the_owner_only_to_auditors(world):
    world.add_user("shop", send="orders")
    take(world.login("tool"))
    for user, owner in ("admin", "tool"), ("tool", "tool"), ("shop", None):
        [lease] = world.login(user).control(do="status")["log_leases"]
        assert lease["owner"] == owner


def test_an_ended_lease_stays_ended_until_its_holder_lets_go(world):
    take_everywhere(world)
    take(world.login("tool", "n2"), 8)
    leases = {lease["id"].split("-")[1]: lease for lease in listed(world)["leases"]}
    assert (leases["7"]["owner"], leases["7"]["holder"]) == ("tool", "test")
    assert [share["node"] for share in leases["7"]["nodes"]] == list(NAMES)
    restart(world, "n3")  # It forgets the log lease, but must refuse it all the same.
    result = end(world, leases["7"]["id"])
    assert [share["node"] for share in result["ended"][0]["nodes"]] == ["n1", "n2"]
    assert end(world, leases["7"]["id"]) == {"ended": [], "problems": {}}
    restart(world, "n1")
    assert all("an administrator ended" in refusal for refusal in take_everywhere(world))
    assert [lease["id"] for lease in listed(world)["leases"]] == [leases["8"]["id"]]
    take_everywhere(world, ttl_us=0)
    assert take_everywhere(world) == [None] * 3

    records = world.records("__audit")
    act = next(each for each in records if each["action"] == "end_log_leases")
    assert (act["user"], act["details"]) == ("admin", {"id": leases["7"]["id"]})
    reasons = {each["reason"] for each in records if each["action"] == "log_lease_ended"}
    assert reasons == {"the administrator 'admin' ended it"}


def test_a_refusal_lasts_while_the_holder_asks(monkeypatch):
    monkeypatch.setattr(log_leases, "TOMBSTONE_US_MIN", 4 * SECOND)
    with ServerCluster("n1", groups=1) as world:
        wire = world.connect_tool()
        take(wire, ttl_us=SECOND)
        wire.control(do="end_log_leases", id="0-7")
        for _ in range(3):
            world.run(3)
            assert take(wire)
        world.run(5)
        assert take(wire) is None


def test_a_node_that_is_down_is_reported(world):
    take_everywhere(world, **ARCHIVER)
    take_everywhere(world, "admin")
    world.kill("n3")
    assert list(listed(world)["problems"]) == ["n3"]
    result = end(world, owner="tool")
    assert (len(result["ended"]), list(result["problems"])) == (1, ["n3"])
    world.start("n3")
    world.run(3)
    assert end(world, owner="tool")["problems"] == {}
    assert [lease["owner"] for lease in listed(world)["leases"]] == ["admin"]


@one_node
def test_bad_requests_are_refused(world):
    for selection in {}, {"lease_id": "7"}, {"owner": "who"}, {"lease_id": "2-7", "owner": "tool"}:
        with pytest.raises(InvalidArgument):
            end(world, **selection)
    with pytest.raises(AccessDenied):
        listed(world, user="tool")


def test_the_list_says_what_is_kept_and_ending_frees_it():
    with ServerCluster("n1", groups=1, tuning=TUNING) as world:
        world.carry_out(churn)
        wire = world.connect_tool()
        position = world.group("n1", 1).applied_index
        take(wire, after=[[1, position]])
        wire.control(do="log_files", group=1, lease=7)
        world.carry_out(churn)
        wire = world.connect_tool()
        group = world.group("n1", 1)
        [share] = wire.control(do="list_log_leases")["leases"][0]["nodes"]
        assert (share["entry_groups"], share["file_groups"]) == (1, 1)
        assert 60 <= share["entries"] <= group.applied_index - position
        assert share["file_bytes"] == group.log.listings.deferred_bytes > 0
        wire.control(do="end_log_leases", id="0-7")
        world.until(lambda: group.log.extent.gone_through > position and not deferred(world))


@pytest.mark.parametrize("is_store_down", [False, True])
def test_an_archiver_warns_and_only_a_new_run_takes_its_lease_again(is_store_down):
    def refuse(*_):
        raise OSError("the store is down")

    store = DyingStore()
    with ServerCluster("n1", groups=1) as world:
        world.connect().create("jobs")
        with following(world, store) as job:
            if is_store_down:
                store.read = store.write = refuse
                world.connect().create("more")
                world.until(lambda: job.warnings, 120)
            wire = world.connect_tool()
            [lease] = wire.control(do="list_log_leases")["leases"]
            wire.control(do="end_log_leases", id=lease["id"])
            world.until(lambda: any("an administrator ended" in each for each in job.warnings), 30)
            if is_store_down:
                del store.read, store.write
            catch_up(world, job)
            assert held(world, "n1") == []
        with following(world, store):
            assert held(world, "n1") == [(None, "archive")]


@one_node
def test_the_file_of_release_0_5_is_read_and_keeps_its_rows(world):
    take(world.login("tool"), **ARCHIVER)
    disk = world.nodes["n1"].environment.disk
    [row] = cbor.decode(small_file.load(disk, "log-leases"))["leases"]
    assert row[1:] == [7, "archive", 3_600 * SECOND]
    deleted_users = [99, 8, "archive", 3_600 * SECOND]
    small_file.save(disk, "log-leases", cbor.encode({"leases": [row, deleted_users]}))
    restart(world, "n1")
    world.until(lambda: held(world, "n1") == [("tool", "archive")])
