"""Creators, quotas and credentials after a restore or a promotion."""

import asyncio
import shlex

import pytest
from support.backup_world import HOUR, drain, new_repository
from support.secured_world import PASSWORD, SecuredWorld, verifier
from support.server_world import SHORT_LOGS
from support.standby_world import Site, sync

from raftq import AsyncClient
from raftq.base.limits import SECOND
from raftq.base.wire import operations as ops
from raftq.cli.queues.standby_commands import _creator_notes
from raftq.copies.backup import restore as restoring
from raftq.copies.backup.create import create
from raftq.copies.backup.next_steps import after_restore
from raftq.copies.backup.restore import restore
from raftq.errors import AccessDenied, InvalidArgument, RaftqError

LIMIT = 10_000


def add_shop(world):
    """The user `shop` has two queues, and is beyond both its quotas."""

    async def fill(shop):
        for name in "mails", "orders":
            await shop.create_queue(name, compression="none")
        await shop.send("orders", bytes(2 * LIMIT))

    world.add_user("shop", manage="*", send="*", audit="*", receive="orders~billing")
    world.call(fill, "shop")
    world.call(lambda admin: admin.set_quota("shop", stored_bytes=LIMIT, queues=1))


async def creators(client):
    return {each.name: each.creator for each in await client.list_queues() if each.name[0] != "_"}


async def check_quota_binds(client):
    await asyncio.sleep(5)
    with pytest.raises(RaftqError, match="user 'shop' have reached"):
        await client.send("mails", b"m")


@pytest.fixture(scope="module")
def saved():
    """The repository, and the ids of each user's valid token and access key."""
    repository = new_repository()

    async def back_up(admin):
        ids = {
            user: [(await admin.create_token(user)).id, (await admin.create_access_key(user)).id]
            for user in ("admin", "shop")
        }
        await admin.create_token("admin", expires_in=1)
        await create(admin, repository)
        return ids

    with SecuredWorld("n1", groups=1) as world:
        add_shop(world)
        return repository, world.call(back_up)


@pytest.fixture
def new():
    with SecuredWorld("n1", groups=1, seed=2) as world:
        world.run(5)
        yield world


def restored(world, saved, **options):
    repository, _ = saved
    return world.call(lambda admin: restore(admin, repository, repository.manifest(), **options))


@pytest.mark.parametrize("step", [None, "_create", "_begin", "_switch", "grant", "set_quota"])
def test_quotas_bind_again_also_after_an_interruption(new, saved, monkeypatch, step):
    async def interrupted(*_, **__):
        raise InterruptedError

    if step:
        with monkeypatch.context() as patch:
            patch.setattr(restoring._RestoreRun if step[0] == "_" else AsyncClient, step, interrupted)
            with pytest.raises(InterruptedError):
                restored(new, saved)
    result = restored(new, saved, skip_existing=True)
    assert result.users == ([] if step == "_switch" else ["shop"])
    assert result.warnings == []
    assert [each.id for each in result.left_out] == saved[1]["admin"]
    assert new.call(creators) == {"mails": "shop", "orders": "shop"}
    [quota] = new.call(lambda admin: admin.list_quotas())
    assert (quota.queues, quota.stored_bytes) == (1, LIMIT)
    assert len(new.call(lambda shop: shop.whoami(), "shop").grants) == 4
    new.call(check_quota_binds, "shop", timeout=2)


def test_a_creators_program_cannot_take_the_name_of_a_saved_queue(new, saved, monkeypatch):
    begin, refused = restoring._RestoreRun._begin, []

    async def begin_beside_a_worker(self, target):
        async with new.client("shop") as shop:
            with pytest.raises(AccessDenied):
                await shop.create_queue("orders")
        refused.append(target.name)
        return await begin(self, target)

    monkeypatch.setattr(restoring._RestoreRun, "_begin", begin_beside_a_worker)
    restored(new, saved)
    assert refused[0] == "mails"


def test_a_creator_has_no_grants_between_the_rounds_of_a_large_restore(new, saved, monkeypatch):
    switch = restoring._RestoreRun._switch

    async def switch_and_stop(self, targets):
        await switch(self, targets)
        raise InterruptedError

    monkeypatch.setattr(restoring, "_QUEUES_AT_ONCE", 1)
    with monkeypatch.context() as patch:
        patch.setattr(restoring._RestoreRun, "_switch", switch_and_stop)
        with pytest.raises(InterruptedError):
            restored(new, saved)
    assert not new.call(lambda shop: shop.whoami(), "shop").grants
    assert restored(new, saved, skip_existing=True).users == ["shop"]
    assert len(new.call(lambda shop: shop.whoami(), "shop").grants) == 4


def test_a_repeated_restore_leaves_revoked_grants_revoked(new, saved):
    restored(new, saved)
    new.call(lambda admin: admin.revoke("shop", ["manage", "send", "receive", "audit"]))
    new.call(lambda admin: admin.set_quota("shop", queues=2))
    new.call(lambda admin: admin.delete_queue("mails"))
    restored(new, saved, skip_existing=True)
    assert not new.call(lambda shop: shop.whoami(), "shop").grants


def user_names(world):
    return sorted(each.name for each in world.call(lambda admin: admin.list_users()))


def interrupt(world, saved, monkeypatch, step, **options):
    async def interrupted(*_, **__):
        raise InterruptedError

    with monkeypatch.context() as patch:
        patch.setattr(restoring._RestoreRun, step, interrupted)
        with pytest.raises(InterruptedError):
            restored(world, saved, **options)


@pytest.mark.parametrize("deleted", ["mails", "orders", None])
@pytest.mark.parametrize("is_interrupted", [False, True])
def test_a_deleted_user_returns_to_a_cluster_in_use_only_on_request(new, saved, monkeypatch, deleted, is_interrupted):
    restored(new, saved)
    new.call(lambda admin: admin.delete_user("shop"))
    if deleted:
        new.call(lambda admin: admin.delete_queue(deleted, force=True))
    if deleted and is_interrupted:
        interrupt(new, saved, monkeypatch, "_fill", skip_existing=True)
    result = restored(new, saved, skip_existing=True)
    assert (result.users, user_names(new), set(new.call(creators))) == ([], ["admin"], {"mails", "orders"})
    assert any("not restored: shop" in each and "--users" in each for each in result.warnings)
    assert not [each for each in result.next_steps if each.command.endswith(" shop")]
    assert restored(new, saved, skip_existing=True, with_users=True).users == ["shop"]


@pytest.mark.parametrize(("is_older", "users"), [(True, ["admin"]), (False, ["admin", "shop"])])
def test_only_a_queue_from_before_the_first_attempt_keeps_the_users_out(new, saved, monkeypatch, is_older, users):
    if is_older:
        new.call(lambda admin: admin.create_queue("own"))
    interrupt(new, saved, monkeypatch, "_fill")
    new.call(lambda admin: admin.create_queue("own"))
    assert restored(new, saved, skip_existing=True).users == users[1:]
    assert user_names(new) == users


@pytest.mark.parametrize("options", [{}, {"with_users": False}, {"names": {"orders": "orders"}}])
def test_an_open_cluster_gets_a_secured_ones_queues_only_with_the_switch(saved, options):
    with SecuredWorld("n1", secured=False, groups=1, seed=3) as world:
        with pytest.raises(InvalidArgument, match=r"secured cluster.*--allow-open"):
            restored(world, saved, **options)
        assert world.call(creators) == {}
        result = restored(world, saved, allow_open=True, **options)
        assert ("orders" in result.queues, result.users) == (True, [])


def test_a_namesake_with_the_quota_of_an_unfinished_restore_gets_no_grants(new, saved):
    new.add_user("shop")
    new.call(lambda admin: admin.set_quota("shop", queues=2))
    assert restored(new, saved).users == []
    assert not new.call(lambda shop: shop.whoami(), "shop").grants


def test_only_an_administrator_names_a_creator(new):
    new.add_user("shop", manage="*")
    fields = {"name": "q", "config": {}, "creator": "admin"}
    standby = ops.CREATE_STANDBY(source="0" * 32, source_queue=1, run=1, **fields)
    for request in ops.CREATE_QUEUE(**fields), standby:
        with pytest.raises(AccessDenied, match="admin permission"):
            new.call(lambda shop, request=request: shop._call(request), "shop")


def test_the_next_backup_protects_the_credentials_as_the_last_did():
    def step(credentials):
        return after_restore([], store="/b", new_cluster=None, credentials=credentials)[0]

    assert "--passphrase-file" in step("encrypted").text
    assert step("omitted").command == "raftq backup create /b --no-users"


def test_an_existing_user_gets_nothing_and_all_that_is_left_out_is_named(new, saved):
    new.add_user("shop")
    result = restored(new, saved)
    assert new.call(lambda admin: admin.list_tokens()) == []
    assert new.call(lambda admin: admin.list_access_keys()) == []
    assert [each.id for each in result.left_out] == saved[1]["admin"] + saved[1]["shop"]
    assert result.next_steps[3].command == "raftq user access-key create shop"
    [warning] = result.warnings
    assert f"raftq quota set --user shop --queues 1 --stored-bytes {LIMIT}" in warning


def test_a_creator_without_room_does_not_stop_the_restore(new, saved):
    new.add_user("shop")
    new.call(lambda admin: admin.set_quota("shop", queues=1))
    [warning] = restored(new, saved).warnings
    assert "'shop' may have no more queues" in warning
    assert new.call(creators) == {"mails": "shop", "orders": "admin"}


@pytest.mark.parametrize("options", [{"with_users": False}, {"names": {"orders": "orders"}}])
def test_a_creator_is_not_created_unless_the_users_are(new, saved, options):
    [warning] = restored(new, saved, **options).warnings
    assert "'shop' is not a user" in warning
    assert [each.name for each in new.call(lambda admin: admin.list_users())] == ["admin"]


def test_a_copy_beside_its_original_does_not_use_the_creators_quota(new, saved):
    restored(new, saved)
    assert restored(new, saved, names={"orders": "copy"}).warnings == []
    assert new.call(creators)["copy"] == "admin"


@pytest.mark.parametrize(
    ("store", "cluster", "destination"),
    [
        ("/my $backups", "0123456789", "/my $backups-01234567"),
        ("/backups", None, "/backups"),
        ("s3://bucket/raftq", "0123456789", "s3://bucket/raftq-01234567"),
        ("s3://bucket", "0123456789", "s3://bucket/01234567"),
    ],
)
def test_the_next_backup_of_a_new_cluster_has_its_own_destination(store, cluster, destination):
    backup, _ = after_restore([], store=store, new_cluster=cluster)
    assert shlex.split(backup.command) == ["raftq", "backup", "create", destination]


@pytest.mark.parametrize("room", [None, 1, 2])
def test_a_promotion_keeps_due_times_and_the_creators_that_fit(new, room):
    """`room` is how many queues the creator may have on the standby, if it exists there."""
    add_shop(new)
    new.config = {"admin_verifier": verifier()}
    site = Site(new, ["w1", "w2", "w3"], seed=3, groups=1, tuning=SHORT_LOGS)
    site.run(3)

    async def scenario(east):
        await east.create_queue("timed")
        receipts = await east.send_many("timed", [b"soon", b"late"], delay=[5, HOUR])
        async with new.client(node="w1", timeout=3) as west:
            if room:
                await west.create_user("shop", PASSWORD)
                await west.set_quota("shop", stored_bytes=LIMIT, queues=room)
            progress = await sync(east, west)
            missing = [each.missing_creator for each in progress.queues.values()]
            assert missing.count("shop") == 2 - (room or 0)
            assert len(_creator_notes(progress)) == (room != 2)
            await asyncio.sleep(6)
            await west.cluster.promote("*")
            assert await drain(west, "timed") == [b"soon"]
            [there] = await east.message_status("timed", receipts[1])
            [here] = await west.message_status("timed", [(0, 1)])
            skew = (site.machines["w1"].clock.wall() - new.machines["n1"].clock.wall()) / SECOND
            assert here.until == pytest.approx(there.until + skew, abs=0.1)
            if room == 2:
                await check_quota_binds(west)

    new.call(scenario)
    site.until(lambda: site.digests_agree(0) and site.digests_agree(1))
