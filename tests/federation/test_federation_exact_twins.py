"""Two queues get the same random operations. One keeps moving between clusters whose clocks differ.

Every result must be the same, down to offsets and delivery counts. There is no intended difference.
"""

import asyncio
import random
from collections import Counter
from itertools import count

import pytest
from federation_world import FORGETFUL, simulate, take_all

import raftq
from raftq.base.limits import SECOND
from raftq.base.wire import operations as ops
from raftq.federation.mirrors.retention_holds import list_holds

pytestmark = pytest.mark.usefixtures("unchecked_lifetimes")

SEEDS = [1, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(2, 201))]
STEP = 6
"""Seconds between rounds. Every duration ends about halfway between two, so no twin is on its edge."""
SHORT, MEDIUM, LONG = 3, 9, 3_600
BACKOFF = {"backoff": 2, "max_backoff": 2}
"""With any jitter it ends between two rounds, both after a nack and after a timeout."""
SKEW = {"b": 7_200 * SECOND, "c": -600 * SECOND}
OPTIONS = {
    "delivery_limit": (2, 3),
    "dead_letter_queue": (None, "dead"),
    "dedup_window": (None, MEDIUM, LONG),
    "encrypted": (False, True),
    "message_ttl": (None, None, MEDIUM + STEP),
    "ordering": ("arrival", "key"),
    "partitions": (1, 2),
    "priorities": (1, 3),
    "retain": ("until_settled", "log"),
    "visibility_timeout": (MEDIUM, LONG),
}
ACTIONS = {
    "send": 12, "receive": 8, "lease": 2, "settle": 14, "cancel": 2, "redrive": 1,
    "commit": 1, "hold": 1,
}  # fmt: skip


class Twin:
    """One queue. Messages are named by their bodies."""

    def __init__(self, client, members, name):
        self.client, self.members, self.name = client, members, name
        self.cluster, self.receipts, self.held, self.leases = "a", {}, {}, {}

    @property
    def direct(self):
        return self.members[self.cluster]

    async def send(self, body, options):
        receipt = self.receipts[body] = await self.client.send(self.name, body, **options)
        return receipt.partition, receipt.offset, receipt.duplicate

    async def receive(self, subscription):
        found = []
        while some := await self.client.receive(self.name, max_messages=100, subscription=subscription):
            found += some
        self.held |= {(subscription, each.body): each for each in found}
        return sorted((m.partition, m.offset, m.body, m.key, m.delivery_count) for m in found)

    async def lease(self):
        found = []
        while some := await self.client.lease(self.name, max_messages=100):
            found += some
        self.leases |= {("lease", each.message.body): each.handle for each in found}
        return sorted((each.message.body, each.message.delivery_count) for each in found)

    async def settle(self, which, how):
        if which in self.leases:
            return await self.client.ack_leases(self.name, [self.leases.pop(which)])
        message = self.held.pop(which)
        return await (message.ack() if how is None else message.nack(**how))

    async def cancel(self, body):
        return await self.direct.cancel(self.name, [self.receipts[body][:2]])

    async def redrive(self):
        return (await self.client.redrive(self.name)).count

    async def commit(self, body):
        partition, offset = self.receipts[body][:2]
        place = {"name": self.name, "partition": partition, "offset": offset}
        await self.direct.call(ops.COMMIT_CURSOR(cursor="report", **place))

    async def hold(self, body):
        offsets = [list(self.receipts[body][:2])]
        await self.direct.call(ops.SET_HOLD(name=self.name, hold="h", target="t", offsets=offsets))

    async def state(self):
        direct, name = self.direct, self.name
        letters = await direct.dead_letters(name)
        return (
            [row.subscriptions for row in (await direct.describe_queue(name)).partitions],
            sorted((each.partition, each.offset, each.reason, each.error) for each in letters),
            (await direct.cursors(name)).get("report"),
            await list_holds(direct, name),
        )


async def on_both(twins, action, *arguments):
    async def outcome(twin):
        try:
            return await getattr(twin, action)(*arguments)
        except (raftq.InvalidArgument, raftq.StaleReceipt) as error:
            return type(error)

    moved, stayed = await asyncio.gather(*map(outcome, twins))
    assert moved == stayed, (action, arguments)


def arguments_of(action, choose, twin, options, number):
    """None if the action is not possible now."""
    if action == "send":
        sent = {"key": b"%d" % choose.randrange(4)}
        choices = {
            "delay": (SHORT, MEDIUM, LONG),
            "ttl": (MEDIUM, LONG),
            "priority": range(options["priorities"]),
            "dedup_id": "xy" if options["dedup_window"] else (None,),
        }
        sent |= {name: choose.choice(each) for name, each in choices.items() if choose.random() < 0.25}
        return b"%d" % number, sent
    if action == "receive":
        return (choose.choice(("default", "default", "second")),)
    if action == "settle":
        nacks = {"reason": "no"}, {"delay": SHORT}, {"delay": MEDIUM}, {"reject": True}
        unsettled = sorted([*twin.held, *twin.leases])
        return (choose.choice(unsettled), choose.choice((None, None, *nacks))) if unsettled else None
    if action in ("cancel", "commit", "hold"):
        return (choose.choice(list(twin.receipts)[-4:]),) if twin.receipts else None
    return ()


@pytest.mark.parametrize("seed", SEEDS)
def test_a_queue_that_keeps_moving_stays_equal_to_its_twin(seed):
    async def scenario(world, operator):
        choose, numbers, loop = random.Random(seed), count(), asyncio.get_running_loop()
        options = {name: choose.choice(values) for name, values in OPTIONS.items()}
        keys = dict.fromkeys(("q", "twin", "q-dead", "twin-dead"), bytes(32))
        keys = {"encryption_keys": keys} if options["encrypted"] else {}
        async with (
            world.client(**keys) as client,
            world.direct("a", **keys) as a,
            world.direct("b", **keys) as b,
            world.direct("c", **keys) as c,
        ):
            twins = [Twin(client, {"a": a, "b": b, "c": c}, name) for name in ("q", "twin")]
            for twin in twins:
                dead = f"{twin.name}-dead"
                await client.create_queue(dead, clusters=["a"], encrypted=options["encrypted"])
                own = options | {"dead_letter_queue": options["dead_letter_queue"] and dead}
                await client.create_queue(twin.name, clusters=["a"], audit_retention=0, **BACKOFF, **own)
                await client.subscribe(twin.name, "second")
            begun = loop.time()
            for turn in range(1, 6):
                move_at = choose.randrange(16)
                for step, action in enumerate(choose.choices([*ACTIONS], [*ACTIONS.values()], k=16)):
                    if step == move_at:
                        to = choose.choice([each for each in "abc" if each != twins[0].cluster])
                        assert (await operator.move_queue("q", to)).is_exact
                        twins[0].cluster = to
                    arguments = arguments_of(action, choose, twins[0], options, next(numbers))
                    if arguments is not None:
                        await on_both(twins, action, *arguments)
                await asyncio.sleep(begun + turn * STEP - loop.time())
                await on_both(twins, "state")
            letters = [Counter(each.body for each in await take_all(client, f"{twin.name}-dead")) for twin in twins]
            assert letters[0] == letters[1]
            config = [(await client.get_queue(twin.name)).config for twin in twins]
            assert config[0] | {"dead_letter_queue": ""} == config[1] | {"dead_letter_queue": ""}

    simulate(scenario, seed=seed, skew=SKEW, tuning=FORGETFUL)
