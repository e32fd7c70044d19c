"""One user's queues neither constrain another's nor appear in their errors."""

import pytest
from support.secured_world import SecuredWorld

from raftq import AccessDenied, InvalidArgument, RaftqError


@pytest.fixture(scope="module")
def world():
    with SecuredWorld(groups=2) as world:
        world.add_user("alice", manage="alice-*")
        world.add_user("bob", send="alice-*", manage="bob-*")
        yield world
        assert world.failures == []


def create(world, user, name, **options):
    return world.call(lambda client: client.create_queue(name, **options), user, timeout=5)


@pytest.mark.parametrize("user", ["alice", "admin"])
def test_a_sender_cannot_keep_a_queue_from_growing(world, user):
    name = f"alice-{user}"
    create(world, "alice", name)
    create(world, "bob", f"bob-{user}", colocate_with=name)
    assert world.call(lambda client: client.update_queue(name, partitions=2), user).partitions == 2
    assert create(world, "bob", f"bob-{user}", colocate_with=name).partitions == 1


def test_a_managers_colocated_queue_blocks_growth_and_is_named_only_to_users_who_see_it(world):
    create(world, "alice", "alice-orders")
    create(world, "admin", "hidden", colocate_with="alice-orders")
    for user in ("alice", "admin"):
        with pytest.raises(InvalidArgument, match="is colocated with") as refusal:
            world.call(lambda client: client.update_queue("alice-orders", partitions=2), user)
        assert ("hidden" in str(refusal.value)) == (user == "admin")


def test_a_sender_cannot_share_dedicated_groups(world):
    create(world, "alice", "alice-alone", dedicated=True)
    with pytest.raises(AccessDenied, match="dedicated groups"):
        create(world, "bob", "bob-guest", colocate_with="alice-alone")
    create(world, "alice", "alice-second", colocate_with="alice-alone")


def test_a_queue_further_along_the_dead_letter_chain_is_not_named(world):
    world.add_user("carol", send="end", manage="secret")
    create(world, "admin", "end")
    create(world, "carol", "secret", dead_letter_queue="end")
    create(world, "admin", "alice-inbox", dead_letter_queue="secret")
    world.call(lambda admin: admin.delete_user("carol"))
    world.call(lambda admin: admin.send("secret", b"keeps it from being deleted"))
    with pytest.raises(RaftqError):
        world.call(lambda admin: admin.delete_queue("secret", force=True), timeout=5)
    with pytest.raises(RaftqError, match="is being deleted") as refusal:
        create(world, "bob", "bob-jobs", dead_letter_queue="alice-inbox")
    assert "secret" not in str(refusal.value)
