"""Dead-letter forwarding has the current rights and quotas of the user who set it up."""

import asyncio
from itertools import count

import pytest
from msgspec import UNSET
from support.secured_world import SecuredWorld

from raftq import AccessDenied, QueueNotFound, RaftqError
from raftq.client.encryption import ScopedKeys

NUMBERS = count()


@pytest.fixture(scope="module")
def world():
    with SecuredWorld(groups=2) as world:
        yield world
        assert world.failures == []


def forwarding_user(world):
    """A user whose queue of the same name forwards every message to an inbox of the admin."""
    name = f"bob{next(NUMBERS)}"
    inbox = f"inbox-{name}"
    world.add_user(name, send=name, receive=name, manage=name)
    world.call(lambda admin: admin.create_queue(inbox))
    world.call(lambda admin: admin.grant(name, ["send"], inbox))
    world.call(lambda bob: bob.create_queue(name, dead_letter_queue=inbox, message_ttl=0.1), name)
    return name, inbox


def send(world, queue, messages):
    world.call(lambda admin: admin.send_many(queue, [b"x"] * messages))
    world.run(3)


def ready(world, queue):
    return world.call(lambda admin: admin.describe_queue(queue)).ready


def blocked(world, queue):
    reasons = world.call(lambda admin: admin.why(queue))
    return " ".join(each.text for each in reasons if each.code == "not_forwarded")


def test_letters_wait_from_a_revocation_to_the_next_grant(world):
    name, inbox = forwarding_user(world)
    send(world, name, 2)
    assert ready(world, inbox) == 2
    world.call(lambda admin: admin.revoke(name, ["send"], inbox))
    world.call(lambda admin: admin.update_queue(name, visibility_timeout=5))  # No takeover.
    send(world, name, 3)
    assert ready(world, inbox) == 2
    assert f"user '{name}' lacks the send permission on queue '{inbox}'" in blocked(world, name)
    world.call(lambda admin: admin.grant(name, ["send"], inbox))
    world.run(2)
    assert (ready(world, inbox), blocked(world, name)) == (5, "")


def test_a_redirection_ends_with_the_right_to_read_the_source(world):
    name, inbox = forwarding_user(world)
    world.call(lambda bob: bob.update_queue(name, dead_letter_queue=inbox), name)
    world.call(lambda admin: admin.revoke(name, ["receive"]))
    send(world, name, 3)
    assert ready(world, inbox) == 0
    assert "lacks the receive permission" in blocked(world, name)


@pytest.mark.parametrize("is_deleting", [False, True])
def test_another_user_takes_over_from_a_deleted_one(world, is_deleting):
    name, inbox = forwarding_user(world)
    world.call(lambda admin: admin.delete_user(name))
    world.add_user(name, send="*", receive="*")  # The same name inherits nothing.
    send(world, name, 3)
    assert "was deleted" in blocked(world, name)
    if is_deleting:
        with pytest.raises(RaftqError, match="must first be forwarded"):
            world.call(lambda admin: admin.delete_queue(name, force=True), timeout=5)
    assert ready(world, inbox) == 0
    world.call(lambda admin: admin.update_queue(name, dead_letter_queue=inbox))
    world.run(3)
    assert ready(world, inbox) == 3
    if is_deleting:
        with pytest.raises(QueueNotFound):
            ready(world, name)


@pytest.mark.parametrize("subject", ["user", "queue"])
def test_forwarding_counts_against_quotas_and_usage(world, subject):
    name, inbox = forwarding_user(world)
    limited = {"user": name} if subject == "user" else {"queue": inbox}
    world.call(lambda admin: admin.set_quota(**limited, messages_per_second=5))
    send(world, name, 50)
    assert 10 <= ready(world, inbox) <= 25
    assert "quota of 5 messages per second" in blocked(world, name)
    world.run(8)
    assert ready(world, inbox) == 50
    usage = world.records("__usage")
    assert sum(row["sent"] for row in usage if (row["user"], row["queue"]) == (name, inbox)) == 50


def test_forwarding_that_was_stored_without_a_user_is_exempt(monkeypatch):
    with SecuredWorld(groups=1) as world:
        with monkeypatch.context() as patch:
            patch.setattr("raftq.broker.server.admin.queue_operations._forwarding_user", lambda *_: UNSET)
            name, inbox = forwarding_user(world)
        world.call(lambda admin: admin.delete_user(name))
        send(world, name, 3)
        assert ready(world, inbox) == 3


def read_with_scoped_keys(world, user, queue, source):
    async def read(client):
        return [each.body async for each in client.reader(queue, follow=False)]

    return world.call(read, user, encryption_keys=ScopedKeys({source: [bytes(32)]}))


def test_a_source_key_opens_dead_letters_while_the_forwarding_user_may_read_the_source(world):
    world.add_user("eve", send="eve-*", receive="*", manage="*")
    world.add_user("viewer", receive="eve-*")

    async def forward(eve):
        await eve.create_queue("eve-end", encrypted=True)
        await eve.create_queue("eve-via", encrypted=True, message_ttl=0.1, dead_letter_queue="eve-end")
        await eve.create_queue("pay", encrypted=True, message_ttl=0.1, dead_letter_queue="eve-via")

    async def publish(admin):
        await admin.send("pay", b"salary")
        await asyncio.sleep(3)

    world.call(forward, "eve")
    world.call(publish, encryption_keys={"pay": bytes(32)})
    assert read_with_scoped_keys(world, "viewer", "eve-end", "pay") == [b"salary"]
    world.call(lambda admin: admin.delete_queue("pay", force=True))
    world.run(1)
    assert read_with_scoped_keys(world, "viewer", "eve-end", "pay") == [b"salary"]
    world.call(lambda admin: admin.revoke("eve", ["receive", "manage"]))
    world.run(1)
    with pytest.raises(AccessDenied, match="belongs neither to 'eve-end'"):
        read_with_scoped_keys(world, "viewer", "eve-end", "pay")
    assert read_with_scoped_keys(world, "admin", "eve-end", "pay") == [b"salary"]
