"""The credentials in a backup: encrypted, left out, or refused."""

import msgspec
import pytest
from support.backup_world import new_repository
from support.secured_world import PASSWORD, SecuredWorld

from raftq.client.internal.serving import change_policy
from raftq.copies.backup import credentials
from raftq.copies.backup.create import create
from raftq.copies.backup.repository import prune
from raftq.copies.backup.restore import restore
from raftq.copies.backup.verify import verify
from raftq.errors import AuthenticationFailed, InvalidArgument

SCOPE = {"date": "20260101", "region": "r"}


@pytest.fixture(autouse=True)
def _cheap_keys(monkeypatch):
    monkeypatch.setitem(credentials._SCRYPT, "n", 2)


@pytest.fixture
def world():
    async def prepare(client):
        await client.create_queue("q")
        await client.set_quota(queue="q", messages_per_second=500)
        await client.create_user("bob", PASSWORD)
        await client.grant("bob", ["send"], "q")
        return await client.create_token("bob"), await client.create_access_key("bob")

    with SecuredWorld("n1") as secured:
        secured.token, secured.key = secured.call(prepare)
        yield secured


def shared_repository():
    repository = new_repository()
    repository.store.is_private = False
    return repository


def secrets_in(repository, plain):
    """The verifiers and master keys of the backup in `plain` that the other repository shows."""
    bob = msgspec.json.decode(plain.get(plain.manifest().users))["users"]["bob"]
    rows = *bob["account"], *bob["tokens"][0]
    secrets = [each for each in rows if str(each).startswith("SCRAM")]
    secrets += bob["master_keys"].values()
    assert len(secrets) == 3
    stored = b"".join(repository.store.files.values())
    return [each for each in secrets if each.encode() in stored]


def test_a_store_that_others_may_read_needs_a_decision(world):
    repository, plain = shared_repository(), new_repository()
    with pytest.raises(InvalidArgument, match=r"RAFTQ_BACKUP_PASSPHRASE.*--no-users"):
        world.call(lambda client: create(client, repository))
    assert repository.store.files == {}
    assert world.call(lambda client: create(client, plain)).credentials == "plain"
    manifest = world.call(lambda client: create(client, repository, with_users=False))
    assert (len(secrets_in(plain, plain)), secrets_in(repository, plain)) == (3, [])
    with SecuredWorld("n1", seed=2) as new:
        result = new.call(lambda client: restore(client, repository, manifest))
    assert (result.queues, result.users) == ({"q": "q"}, [])
    assert "--no-users" in result.warnings[0]


def test_users_that_appear_during_a_backup_are_not_exposed():
    protector = credentials.CredentialProtector(shared_repository().store, None, with_users=True)
    with pytest.raises(InvalidArgument, match="has users"):
        protector.protect(b'{"users": {"bob": {}}, "queue_quotas": {}}', "0")


def test_only_the_users_need_the_passphrase(world):
    repository, plain = shared_repository(), new_repository()
    world.call(lambda client: create(client, plain))
    manifest = world.call(lambda client: create(client, repository, passphrase="caf\u00e9"))
    signing_key = world.call(lambda client: client.signing_key(world.key.id, **SCOPE))
    assert (manifest.credentials, secrets_in(repository, plain)) == ("encrypted", [])
    verify(repository, manifest)
    assert prune(repository, 1, world.client_environment).kept == [manifest.name]

    with SecuredWorld("n1", seed=2) as new:

        def restored(**options):
            return new.call(lambda client: restore(client, repository, manifest, **options))

        for options in {}, {"passphrase": "wrong"}, {"passphrase": "wrong", "names": {"q": "q"}}:
            with pytest.raises(AuthenticationFailed, match="passphrase"):
                restored(**options)
        assert new.call(lambda client: client.list_queues()) == []
        assert restored(names={"q": "copy"}).queues == {"q": "copy"}
        assert len(new.call(lambda client: client.list_quotas())) == 1
        assert restored(with_users=False).users == []
        assert restored(passphrase="cafe\u0301", skip_existing=True, with_users=True).users == ["bob"]
        new.call(lambda client: client.send("q", b"m"), "bob")
        new.call(lambda client: client.send("q", b"m"), token=world.token.secret)
        assert new.call(lambda client: client.signing_key(world.key.id, **SCOPE)) == signing_key


@pytest.mark.parametrize("level", [9, 10])
def test_a_restore_brings_back_what_a_policy_grants(world, level):
    async def back_up(client):
        await change_policy(client, "add", queue="q", user="bob", permission="receive")
        return await create(client, repository)

    def may_receive():
        return new.call(lambda client: client.whoami(), "bob").may("receive", "q")

    repository = new_repository()
    manifest = world.call(back_up)
    with SecuredWorld("n1", seed=2, max_feature_level=level) as new:
        new.call(lambda client: restore(client, repository, manifest))
        assert may_receive()
        new.call(lambda client: client.delete_queue("q", force=True))
        assert may_receive() == (level == 9)
