"""An error is as secret as its body: it needs the queue's key, and the permission to receive."""

from contextlib import suppress
from itertools import count

import pytest
from support.secured_world import SecuredWorld

from raftq.base import failure_texts, worker_errors
from raftq.base.limits import MAX_REASON_BYTES
from raftq.base.reserved_names import DEAD_ERROR_HEADER
from raftq.client.encryption import ScopedKeys
from raftq.client.internal.client_state import keyring_of
from raftq.client.internal.message_walk import MessageWalker

KEY, OTHER = b"k" * 32, b"o" * 32
CARD = "Card4111"
NUMBERS = count()


def as_given_up(error):
    """Mark an error as a worker of 0.9.0 does."""
    mark = ": given up, and its on_failure is enqueued"
    return failure_texts.cut_to(error, MAX_REASON_BYTES - len(mark)) + mark


class Declined(Exception):
    """Its name does not look like that of an exception."""


@pytest.fixture(scope="module")
def world():
    with SecuredWorld(groups=2) as world:
        yield world
        assert world.failures == []


def failed_queue(world, fail, *, encrypted=True, **options):
    """Return a queue whose one message `fail` has made a dead letter."""
    name = f"cards{next(NUMBERS)}"

    async def work(client):
        await client.create_queue(name, encrypted=encrypted, delivery_limit=1, **options)
        await client.send(name, b"body")
        with suppress(Declined):
            await fail(client, name)

    world.call(work, encryption_keys={name: KEY} if encrypted else None)
    world.run(3)
    return name


def nacking(reason, **how):
    async def fail(client, name):
        [message] = await client.receive(name, wait=5)
        await message.nack(reason=reason, **how)

    return fail


async def in_a_consumer(client, name):
    async with client.consumer(name) as consumer:
        async for _ in consumer:
            raise Declined(CARD)


async def in_a_transaction(client, name):
    async with client.transaction() as transaction:
        await transaction.receive(name, wait=5)
        raise Declined(CARD)


def shown_errors(world, name, **options):
    """Return the distinct texts of the dead letter's error, from each call that has one."""

    async def read(client):
        [status] = await client.message_status(name, [(0, 0)])
        [letter] = await client.dead_letters(name)
        detail = await (await MessageWalker.open(client, name)).detail_at(0, 0)
        return {each.error for each in (status, letter, *letter.attempts, detail, *detail.attempts)}

    return world.call(read, **options)


@pytest.mark.parametrize(
    ("fail", "text", "without_key"),
    [
        (in_a_consumer, CARD, "Declined: [encrypted]"),
        (in_a_transaction, CARD, "Declined: [encrypted]"),
        *(
            (nacking(text, reject=reject), text, without_key)
            for text, reject, without_key in [
                (CARD, True, "[encrypted]"),
                (f"{CARD}: a first word is no class", False, "[encrypted]"),
                (f"Declined: {CARD}", False, "Declined: [encrypted]"),
                (f"NotLoadedError: {CARD}", False, "NotLoadedError: [encrypted]"),
                (worker_errors.UNKNOWN_TASK + CARD, False, "UnknownTask: [encrypted]"),
                (as_given_up(CARD), False, as_given_up("[encrypted]")),
                (worker_errors.HANDLER_DIED + CARD, False, "[encrypted]"),
                (worker_errors.WORKER_DIED, True, worker_errors.WORKER_DIED),
                (f"{failure_texts.OVERDUE}0.5 s", False, f"{failure_texts.OVERDUE}0.5 s"),
                ("", False, ""),
            ]
        ),
    ],
)
def test_only_the_key_shows_more_than_the_class_and_the_marks(world, fail, text, without_key):
    name = failed_queue(world, fail)
    assert shown_errors(world, name, encryption_keys={name: [OTHER, KEY]}) == {text}
    assert shown_errors(world, name, encryption_keys=ScopedKeys({name: [KEY]})) == {text}
    for keys in None, {name: OTHER}, ScopedKeys({"another": [KEY]}):
        assert shown_errors(world, name, encryption_keys=keys) == {without_key}


def test_a_long_error_is_cut_before_it_is_encrypted(world):
    text = as_given_up("A" * 55 + "Error: \ud800" + "é" * MAX_REASON_BYTES)
    name = failed_queue(world, nacking(text))
    [error] = shown_errors(world, name, encryption_keys={name: KEY})
    assert failure_texts.is_given_up("delayed", error)
    assert text.startswith(failure_texts.without_given_up(error))
    assert len(error.encode()) > 600


def test_a_forwarded_error_stays_encrypted_also_when_it_is_passed_on(world):
    for name in "letters", "copies":
        world.call(lambda admin, name=name: admin.create_queue(name, encrypted=True, retain="log", delivery_limit=1))
    source = failed_queue(world, nacking(f"ValueError: {CARD}"), dead_letter_queue="letters")

    async def pass_on(client):
        [letter] = await client.receive("letters", wait=5)
        await letter.nack(reason=CARD)  # This client has only the source's key for it.
        await client.send("copies", letter.body, headers=letter.headers)
        await client.send_many("copies", [letter.body], headers=[letter.headers])
        await client.append("copies", [letter.body], headers=letter.headers)
        async with client.transaction() as transaction:
            await transaction.send("copies", letter.body, headers=letter.headers)
        copies = [each async for each in client.reader("copies", follow=False)]
        await client.nack(await client.receive("copies", max_messages=4, wait=5), reject=True)
        return [each.headers[DEAD_ERROR_HEADER] for each in (letter, *copies, *await client.dead_letters("copies"))]

    assert world.call(pass_on, encryption_keys={source: KEY, "copies": OTHER}) == [f"ValueError: {CARD}"] * 9
    assert shown_errors(world, "letters", encryption_keys={source: KEY}) == {CARD}
    assert shown_errors(world, "letters") == {"[encrypted]"}
    for name in "letters", "copies":
        for letter in world.call(lambda keyless, name=name: keyless.dead_letters(name)):
            assert letter.headers[DEAD_ERROR_HEADER].startswith("ValueError: [encrypted:")


def test_the_error_of_a_single_encrypted_body_in_a_plain_queue_is_encrypted(world):
    async def work(client):
        await client.create_queue("mixed", delivery_limit=1)
        await client.send("mixed", keyring_of(client).seal_marked("mixed", b"body"))
        await nacking(CARD)(client, "mixed")

    world.call(work, encryption_keys={"*": KEY})
    assert shown_errors(world, "mixed", encryption_keys={"*": KEY}) == {CARD}
    assert shown_errors(world, "mixed") == {"[encrypted]"}


def test_a_diagnosis_counts_encrypted_errors_by_their_class(world):
    async def work(client):
        await client.create_queue("failing", encrypted=True, backoff="1h", max_backoff="1h")
        await client.send_many("failing", [b"body"] * 30)
        for message in await client.receive("failing", max_messages=30, wait=5):
            await message.nack(reason=f"ValueError: {CARD}")
        return str(await client.why("failing"))

    reasons = world.call(work, encryption_keys={"*": KEY})
    assert "{'error': 'ValueError: [encrypted]', 'messages': 30}" in reasons
    assert "[encrypted:" not in reasons


@pytest.mark.parametrize(
    ("text", "for_senders"),
    [
        (f"ValueError: {CARD}", ""),
        (worker_errors.UNKNOWN_TASK + CARD, worker_errors.UNKNOWN_TASK),
        (as_given_up(CARD), as_given_up("")),
    ],
)
def test_a_status_has_no_error_text_without_the_permission_to_receive(world, text, for_senders):
    name = failed_queue(world, nacking(text), encrypted=False)
    world.add_user(f"front-{name}", send=name)
    world.add_user(f"back-{name}", send=name, receive=name)
    for user, error in (f"front-{name}", for_senders), (f"back-{name}", text):
        [status] = world.call(lambda client: client.message_status(name, [(0, 0)]), user)
        assert (status.state, status.error) == ("dead", error)
