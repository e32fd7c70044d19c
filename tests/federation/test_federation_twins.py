"""Twin tests: two queues get the same random options and operations, and one of them is mirrored.

Consumers must then get the same messages from the copy as from the twin. The intended differences:

1. Offsets, delivery counts and the delay after a nack start again.
2. A mirror copies what was sent, not what became of it: acknowledgements, purges and subscriptions
   stay behind, and so do the options in `_NOT_MIRRORED`. So the mirror's twin has neither those
   options nor consumers, and a third queue shows that the mirror leaves its source alone.
3. Messages that waited for their time may be ordered differently among those of other keys.
4. A cancellation cannot reach a copy that is due already, so here the mirror catches up in time.
"""

import asyncio
import random
from contextlib import suppress
from functools import partial
from itertools import count

import pytest
from federation_world import FORGETFUL, audit, simulate, take_all

import raftq
from raftq.federation.mirrors.queue_mirror import Mirror
from raftq.federation.mirrors.target_config import _NOT_MIRRORED

pytestmark = pytest.mark.usefixtures("unchecked_lifetimes")

SEEDS = [1, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(2, 201))]
STEP = 4
"""Seconds between rounds. Every duration ends halfway between two, so no twin is on its edge."""
SHORT, MEDIUM, LONG = 2, 10, 3_600
CHANGEABLE = {
    "message_ttl": (None, MEDIUM, LONG),
    "on_expiry": ("discard", "dead_letter"),
    "delay": (0, SHORT),
    "dedup_window": (None, SHORT, LONG),
    "max_message_bytes": (50, 1_000),
    "max_messages": (None, 8, 100),
    "max_bytes": (None, 700),
    "overflow": ("reject", "drop_oldest", "dead_letter"),
    "dead_letter_queue": (None, "dead"),
    "retain": ("until_settled", "log"),
    "visibility_timeout": (30, 60),
    "labels": ({}, {"team": "a"}, {"tier": "b"}),
}
FIXED = {"ordering": ("arrival", "key"), "priorities": (1, 3), "partitions": (1, 2)}


def draw(choose, options, number):
    return {name: choose.choice(options[name]) for name in choose.sample(sorted(options), number)}


class Twin:
    """One queue, with a dead letter queue of its own."""

    def __init__(self, world, client, name, *, without=()):
        self.client, self.name, self.without = client, name, without
        self.impatient = partial(world.direct, "a", timeout=0.08)
        """A client that knows the current options, and does not wait for room."""
        self.delayed = {}

    def options(self, options):
        kept = {name: value for name, value in options.items() if name not in self.without}
        if kept.get("dead_letter_queue"):
            kept["dead_letter_queue"] = f"{self.name}-dead"
        return kept

    async def update(self, options):
        await self.client.update_queue(self.name, **self.options(options))

    async def send(self, body, options):
        async with self.impatient() as client:
            receipt = await client.send(self.name, body, **options)
        if "delay" in options:
            self.delayed[body] = receipt
        return receipt.duplicate

    async def cancel(self, body):
        return await self.client.cancel(self.name, self.delayed[body])

    async def consume(self, subscription, rejected):
        """Settle all that is ready, or with `rejected` only the first few."""
        found = []
        for _ in range(1 if rejected else 20):
            some = await self.client.receive(
                self.name, max_messages=3 if rejected else 100, wait=0, subscription=subscription
            )
            for message in some:
                await (message.nack(reject=True) if message is some[0] and rejected else message.ack())
            found += [message.body for message in some]
        return sorted(found)

    async def purge(self):
        return await self.client.purge_queue(self.name)

    async def purge_dead(self):
        names = (await self.client.describe_queue(self.name)).subscriptions
        return [await self.client.purge_dead(self.name, subscription=name) for name in names]

    async def redrive(self):
        async with self.impatient() as client:
            return (await client.redrive(self.name)).count

    async def subscribe(self, start):
        async with self.impatient() as client:
            await client.subscribe(self.name, "second", start=start)

    async def counts(self):
        queue = await self.client.describe_queue(self.name)
        return queue.subscriptions, (await self.client.describe_queue(f"{self.name}-dead")).ready


async def on_both(twins, action, *arguments):
    """Run an action on two queues. Returns its outcome, which must be the same."""
    outcomes = []
    for twin in twins:
        try:
            outcomes.append(await getattr(twin, action)(*arguments))
        except (raftq.InvalidArgument, raftq.QueueFull, raftq.MessageTooLarge) as error:
            outcomes.append(type(error))
    assert outcomes[0] == outcomes[1], (action, arguments)
    return outcomes[0]


class Script:
    """Draws operations. `unconsumed` gets only the accepted sends, cancellations and updates."""

    def __init__(self, seed, twins, unconsumed=None):
        self.choose, self.twins, self.unconsumed = random.Random(seed), twins, unconsumed
        self.options = draw(self.choose, CHANGEABLE, 5) | draw(self.choose, FIXED, 2)
        self.options["audit_retention"] = 0
        self.numbers = count()
        self.begun = None
        self.cancelled = set()

    async def shared(self, action, *arguments):
        outcome = await on_both(self.twins, action, *arguments)
        is_void = isinstance(outcome, type) or (action == "cancel" and not outcome)
        if action == "cancel":
            self.cancelled.add(arguments[0])
        if action == "update" and not is_void:
            self.options |= arguments[0]
        if self.unconsumed and not is_void:
            await getattr(self.unconsumed, action)(*arguments)

    async def round(self):
        choose = self.choose
        for _ in range(choose.randint(3, 9)):
            action = choose.choices(
                ("send", "update", "cancel", "consume", "purge", "redrive", "subscribe"), (24, 6, 3, 6, 1, 2, 1)
            )[0]
            if action == "send":
                await self.shared("send", *self.message())
            elif action == "update":
                await self.shared("update", draw(choose, CHANGEABLE, choose.randint(1, 2)))
            elif action == "cancel" and (delayed := self.twins[0].delayed):
                await self.shared("cancel", choose.choice(list(delayed)[-3:]))
            elif action == "consume" and self.options.get("partitions", 1) == 1:
                await on_both(self.twins, "consume", "default", choose.random() < 0.4)
            elif action == "subscribe":
                await on_both(self.twins, "subscribe", choose.choice(("earliest", "latest")))
            elif action in ("purge", "redrive"):
                await on_both(self.twins, action)

    def message(self):
        choose, number = self.choose, next(self.numbers)
        options = {"key": b"%d" % choose.randrange(3), "headers": {"number": number}}
        for name, values in {
            "delay": (SHORT, MEDIUM),
            "ttl": (SHORT, MEDIUM, LONG),
            "priority": range(self.options.get("priorities", 1)),
        }.items():
            if choose.random() < 0.3:
                options[name] = choose.choice(values)
        if self.options.get("dedup_window") and choose.random() < 0.6:
            options["dedup_id"] = choose.choice("xy")
        options["headers"]["priority"] = options.get("priority", 0)
        return b"%d" % number + b"." * choose.choice((0, 0, 100)), options

    async def next_step(self):
        now = asyncio.get_running_loop().time()
        self.begun = self.begun or now
        await asyncio.sleep(STEP - (now - self.begun) % STEP)


async def seen(client, queue, subscription="default"):
    """What a consumer gets now: by key and priority, in the order of delivery."""
    found = {}
    for each in await take_all(client, queue, subscription=subscription):
        found.setdefault((each.key, each.headers["priority"]), []).append((each.body, dict(each.headers)))
    return found


def comparable(found, options):
    if options.get("ordering") == "key":
        return found
    return {key: sorted(messages, key=lambda each: each[0]) for key, messages in found.items()}


async def mirror_now_and_then(script, mirror):
    """Play six rounds. During each the mirror runs or is stopped; after some it catches up."""
    await mirror().run(once=True)
    copied = set()
    for turn in range(6):
        running = asyncio.create_task(mirror().run()) if script.choose.random() < 0.4 else None
        await script.next_step()
        await script.round()
        await asyncio.sleep(0.3)
        await on_both(script.twins, "counts")
        if running is not None:
            running.cancel()
            with suppress(asyncio.CancelledError):
                await running
            copied.update(script.twins[0].delayed)
        if turn == 5 or copied & script.cancelled or script.choose.random() < 0.2:
            await mirror().run(once=True)
            copied.update(script.twins[0].delayed)
        script.cancelled.clear()


@pytest.mark.parametrize("seed", SEEDS)
def test_a_mirror_delivers_what_its_twin_does_and_leaves_its_source_alone(seed):
    async def scenario(world, _):
        async with world.direct("a") as a, world.direct("b") as b:
            twins, unconsumed = (
                [Twin(world, a, "q"), Twin(world, a, "alone")],
                Twin(world, a, "twin", without=_NOT_MIRRORED),
            )
            script = Script(seed, twins, unconsumed)
            for each in (*twins, unconsumed):
                await a.create_queue(f"{each.name}-dead")
                await a.create_queue(each.name, **each.options(script.options))
            await mirror_now_and_then(script, partial(Mirror, a, b, "q"))
            assert (await b.get_queue("q")).config == (await a.get_queue("twin")).config
            for _ in range(2):
                await script.next_step()
                copy, twin = await asyncio.gather(seen(b, "q"), seen(a, "twin"))
                assert comparable(copy, script.options) == comparable(twin, script.options)
                await asyncio.sleep(2 * STEP)
            assert (await audit(a, b)).keys() <= {"matched", "expired", "unverified"}

    simulate(scenario, seed=seed, members="", outsiders="ab", tuning=FORGETFUL)
