"""Nobody gets a permission by accident, and what depends on a queue or a password ends with it."""

from functools import partial

import pytest
from support.secured_world import PASSWORD, SecuredWorld

from raftq import AccessDenied, Grant, InvalidArgument
from raftq.client.internal.serving import change_policy, create_session_token


@pytest.fixture(scope="module")
def world():
    with SecuredWorld(groups=1) as world:
        yield world
        assert world.failures == []


async def grants_of(client, name):
    [user] = [each for each in await client.list_users() if each.name == name]
    return set(user.grants)


@pytest.mark.parametrize("first", ["admin", "root"])
def test_the_first_user_is_an_administrator_only_on_purpose(first):
    async def secure(client):
        await client.create_user("staged", staged=True)
        for name in ("shop", "staged"):
            with pytest.raises(InvalidArgument, match="raftq user create admin"):
                await client.create_user(name, PASSWORD)
        assert [each.name for each in await client.list_users()] == ["staged"]
        if first != "admin":
            await client.create_user(first, staged=True)
            await client.grant(first, ["admin"])
        await client.create_user(first, PASSWORD)

    with SecuredWorld("n1", secured=False, groups=1) as world:
        world.call(secure, None)
        assert world.call(lambda client: client.whoami(), first).may("admin")


def test_a_grant_names_its_queues(world):
    async def grant(client):
        await client.create_user("named")
        for permissions in (["send"], ["audit", "receive"], "Manage"):
            with pytest.raises(InvalidArgument, match="must name its queues"):
                await client.grant("named", permissions)
        await client.grant("named", ["audit"])
        return await grants_of(client, "named")

    assert world.call(grant) == {Grant("audit")}


@pytest.mark.parametrize("force", [False, True])
def test_a_policy_ends_with_its_queue_and_an_operators_grant_stays(world, force):
    name = f"shared-{force}"
    world.add_user(name, send=name)

    async def create(client):
        await client.create_queue(name)
        for permission in ("send", "receive"):
            await change_policy(client, "add", queue=name, user=name, permission=permission)

    async def replace(client):
        await client.delete_queue(name, force=force)
        assert await grants_of(client, name) == {Grant("send", name)}
        await change_policy(client, "add", queue=name, user=name, permission="receive")  # A late one.
        await client.create_queue(name)

    world.call(create)
    assert world.call(lambda client: client.receive(name, wait=0), name) == []
    world.call(replace)
    world.call(lambda client: client.send(name, b"x"), name)
    with pytest.raises(AccessDenied):
        world.call(lambda client: client.receive(name, wait=0), name)


def test_the_changes_of_a_policys_grant(world):
    async def change(client):
        await client.create_queue("q")
        await client.create_user("partner")
        policy = partial(change_policy, client, queue="q", user="partner", permission="send")
        held = partial(grants_of, client, "partner")
        await client.grant("partner", ["send"], "q")
        for each in ("add", "adopt", "remove"):
            await policy(each)
        assert await held() == {Grant("send", "q")}
        for each in ("adopt", "remove"):  # The grant was an older policy's.
            await policy(each)
        assert await held() == set()
        await policy("add")
        await client.revoke("partner", ["send"])
        assert await held() == set()
        await policy("add")
        await client.delete_user("partner")
        await client.create_user("partner")
        assert await held() == set()

    world.call(change)


@pytest.mark.parametrize("level", [9, 10])
def test_a_new_password_ends_the_dashboards_logins_and_no_other_token(level):
    with SecuredWorld("n1", groups=1, max_feature_level=level) as world:
        world.add_user("ann")
        world.call(lambda client: create_session_token(client, 60), "ann")
        kept = [
            world.call(lambda client: create_session_token(client, 60)),
            world.call(lambda client: client.create_token("ann")),
        ]
        assert world.call(lambda client: client.status())["feature_level"] == level
        world.call(lambda client: client.set_password("ann", "another"))
        assert {each.id for each in world.call(lambda client: client.list_tokens())} == {each.id for each in kept}
