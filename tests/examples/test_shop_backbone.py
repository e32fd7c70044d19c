"""The shop's backbone on three simulated nodes: billing is rewound under load, and the others notice nothing."""

import asyncio
import runpy
from pathlib import Path
from types import SimpleNamespace

from support.server_world import ServerCluster
from support.waiting import until_async

shop = SimpleNamespace(**runpy.run_path(str(Path(__file__).parents[2] / "examples" / "shop_backbone.py")))
ORDERS = 90
PAUSED_AT = 30
REWOUND_AT = 60


def by_customer(events):
    return [[(each["order"], each["type"]) for each in events if each["order"] % 7 == key] for key in range(7)]


def test_one_of_three_services_is_rewound_while_the_others_go_on():
    handled = {service: [] for service in shop.FILTERS}

    def paid(service, order):
        return {"order": order, "type": "order.paid"} in handled[service]

    async def sell(client, orders):
        """Returns the longest time from the start of a sale until both other services have handled it."""
        now = asyncio.get_running_loop().time
        slowest = 0
        for order in orders:
            began = now()
            await shop.sell(client, order)
            await until_async(lambda order=order: paid("shipping", order) and paid("analytics", order), every=0.001)
            slowest = max(slowest, now() - began)
        return slowest

    async def scenario(client):
        await shop.declare(client)
        await shop.declare(client)
        services = [asyncio.create_task(shop.serve(client, name, got.append)) for name, got in handled.items()]
        await sell(client, [0])
        usual = await sell(client, range(1, PAUSED_AT))
        await asyncio.sleep(1)
        await client.pause_queue(shop.LOG, subscription="billing")
        with_bug = len(handled["billing"])
        assert await sell(client, range(PAUSED_AT, REWOUND_AT)) <= 2 * usual
        assert len(handled["billing"]) == with_bug == 33
        assert (await shop.status(client))[0].startswith("billing: 33 events behind")
        rewinding = asyncio.create_task(shop.rewind(client, "billing", "1d"))
        assert await sell(client, range(REWOUND_AT, ORDERS)) <= 2 * usual
        assert await rewinding == with_bug
        await asyncio.sleep(3)
        for each in services:
            each.cancel()
        return with_bug

    with ServerCluster() as world:
        with_bug = world.carry_out(scenario)
        assert world.failures == []
    events = handled["analytics"]
    assert len(events) == 2 * ORDERS + ORDERS // 10
    assert by_customer(handled["shipping"]) == by_customer([each for each in events if each["type"] == "order.paid"])
    billed = [each for each in events if each["type"] != "order.placed"]
    assert by_customer(handled["billing"][with_bug:]) == by_customer(billed)
