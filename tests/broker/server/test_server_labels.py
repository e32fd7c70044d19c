"""A user's labels merge, and raftq's own settings among them are out of the user's reach."""

import asyncio

import pytest
from support.secured_world import SecuredWorld

from raftq import InvalidArgument
from raftq.base import reserved_names
from raftq.base.queue_options import labels_of, wants_marked_bodies
from raftq.base.reserved_names import OwnLabels
from raftq.base.wire import operations as ops
from raftq.client.internal.control_requests import ControlRequests
from raftq.contrib.kombu import declarations

SETTINGS = {"aws:SqsManagedSseEnabled": "true", "kombu-declared": "permanent"}
RESERVED = [each.text for each in reserved_names.DECLARED if each.kind == "label" and each.text != "raftq-jobs"]


@pytest.fixture(scope="module")
def world():
    with SecuredWorld(groups=1) as world:
        yield world
        assert world.failures == []


def test_an_update_merges_and_removes_only_what_it_names(world):
    async def scenario(client):
        await client.create_queue("merged", labels=OwnLabels(SETTINGS | {"owner": "payments", "old": "1"}))
        await client.update_queue("merged", labels={})
        queue = await client.update_queue("merged", labels={"team": "shop", "old": None}, delivery_limit=3)
        assert queue.options["labels"] == {"owner": "payments", "team": "shop"}
        assert queue.options["delivery_limit"] == 3
        assert labels_of(queue.config).items() >= SETTINGS.items()
        with pytest.raises(InvalidArgument, match="give it the value None"):
            await client.update_queue("merged", labels=None)

    world.call(scenario)


def test_concurrent_updates_keep_each_others_labels(world):
    async def scenario(client):
        await client.create_queue("raced")
        await asyncio.gather(*(client.update_queue("raced", labels={name: ""}) for name in "abcd"))
        assert sorted((await client.get_queue("raced")).options["labels"]) == list("abcd")

    world.call(scenario)


def test_refused_labels_change_no_other_option(world):
    async def scenario(client):
        before = await client.create_queue("whole")
        for labels in {"long": "x" * 257}, {"aws:Policy": ""}, {"a": 1}, "a=b":
            with pytest.raises(InvalidArgument):
                await client.update_queue("whole", labels=labels, delivery_limit=3)
        assert await client.get_queue("whole") == before

    world.call(scenario)


def test_no_public_call_reaches_a_reserved_label(world):
    async def scenario(client):
        before = await client.create_queue("guarded", labels=OwnLabels(SETTINGS))
        for name in [*RESERVED, *SETTINGS]:
            for call in (
                client.create_queue("other", labels={name: "1"}),
                client.update_queue("guarded", labels={name: "1"}),
                client.update_queue("guarded", labels={name: None}),
                client.update_labels("guarded", {name: None}),
            ):
                with pytest.raises(InvalidArgument, match="reserved"):
                    await call
        assert await client.get_queue("guarded") == before

    world.call(scenario)


def test_a_queues_options_declare_it_again(world):
    async def scenario(client):
        queue = await client.create_queue("again", labels=OwnLabels(SETTINGS | {"team": "shop"}))
        assert (await client.create_queue("again", **queue.options)).config == queue.config
        assert (await client.update_queue("again", **queue.options)).config == queue.config

    world.call(scenario)


def test_a_queue_can_be_given_to_an_application_but_not_taken_from_it(world):
    async def scenario(client):
        await client.create_queue("shop.mails")
        for _ in range(2):
            await client.update_queue("shop.mails", labels={"raftq-jobs": "shop."})
        for prefix in "", None:
            with pytest.raises(InvalidArgument, match="belongs to the application"):
                await client.update_labels("shop.mails", {"raftq-jobs": prefix})
        assert (await client.get_queue("shop.mails")).options["labels"] == {"raftq-jobs": "shop."}

    world.call(scenario)


def test_an_update_of_the_last_release_ends_no_encryption(world):
    async def scenario(client):
        await client.create_queue("cards", labels=OwnLabels(SETTINGS | {"raftq-jobs": "", "owner": "payments"}))
        await ControlRequests(client).call(ops.UPDATE_QUEUE(name="cards", config={"labels": {"team": "shop"}}))
        queue = await client.get_queue("cards")
        assert wants_marked_bodies(queue.config)
        assert queue.options["labels"] == {"raftq-jobs": "", "team": "shop"}

    world.call(scenario)


def test_every_label_that_celery_writes_is_reserved():
    declared = {"x-expires": 1, "x-message-ttl": 1, "x-max-length": 1, "x-max-length-bytes": 1, "x-delivery-limit": 1}
    declared |= {"x-overflow": "drop-head", "x-dead-letter-exchange": "e", "x-dead-letter-routing-key": "k"}
    declared |= dict.fromkeys(declarations.LIMIT_ARGUMENTS, 1)
    declaration = declarations.QueueDeclaration("q", declared, {}, auto_delete=False, exclusive=False)
    labels = declaration.new_options("relay")["labels"]
    assert len(labels) > len(declared)
    assert all(map(reserved_names.is_reserved_label, labels))
