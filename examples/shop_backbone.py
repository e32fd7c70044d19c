"""A shop's event backbone: one log of order events, and three services that are operated one by one.

With a node running (`raftq serve`), start each of these in a terminal:

    python examples/shop_backbone.py shop
    python examples/shop_backbone.py billing
    python examples/shop_backbone.py shipping
    python examples/shop_backbone.py analytics

Suppose that billing has had a bug for a day. While the shop and the other services go on:

    raftq queue pause orders -s billing                     # Stop the damage, and deploy the fix.
    raftq queue seek orders -s billing --to 1d --dry-run    # Count what it will handle again.
    python examples/shop_backbone.py rewind billing 1d      # Seek, limit its rate, and resume.
    python examples/shop_backbone.py status                 # Each service's lag, and who holds what.
    raftq queue update-subscription orders billing --inherit delivery_rate    # Once it has caught up.

A single event can be set aside for one service, or given to it again:

    raftq queue skip orders 0/17 -s billing
    raftq queue redeliver orders 0/17 -s billing
"""

import asyncio
import itertools
import json
import sys
from collections.abc import Callable
from contextlib import suppress

import raftq

URL = "raftq://127.0.0.1:7400"
LOG = "orders"
FILTERS = {
    "billing": {"type": ["order.paid", "order.refunded"]},
    "shipping": {"type": "order.paid"},
    "analytics": None,  # It wants every event.
}
CATCH_UP_PER_SECOND = 200


async def declare(client: raftq.AsyncClient) -> None:
    """Every program does this when it starts. A service that is added later gets the stored events too."""
    await client.create_queue(LOG, ordering="key", retain_seconds="7d")
    for service, wanted in FILTERS.items():
        await client.subscribe(LOG, service, filter=wanted, start="earliest")
    await client.unsubscribe(LOG, "default", force=True)


async def sell(client: raftq.AsyncClient, order: int) -> None:
    """Record the life of one order. The key keeps each customer's events in order."""
    kinds = ["order.placed", "order.paid"]
    if order % 10 == 9:
        kinds.append("order.refunded")
    for kind in kinds:
        body = json.dumps({"order": order, "type": kind}).encode()
        await client.send(LOG, body, key=b"customer-%d" % (order % 7), headers={"type": kind})


async def serve(client: raftq.AsyncClient, service: str, handle: Callable[[dict], None]) -> None:
    """Consume one service's events. After a rewind they come again, so `handle` must be idempotent."""
    async with client.consumer(LOG, subscription=service) as events:
        async for event in events:
            handle(json.loads(event.body))
            await event.ack()


async def rewind(client: raftq.AsyncClient, service: str, to: str) -> int:
    """Have one service handle its events again, slowly enough for its database. Return their number."""
    await client.update_subscription(LOG, service, delivery_rate=CATCH_UP_PER_SECOND)
    moved = await client.seek(LOG, service, to=to)
    await client.resume_queue(LOG, subscription=service)
    return moved.repeated


async def status(client: raftq.AsyncClient) -> list[str]:
    lines = []
    lags = (await client.describe_queue(LOG, subscription="analytics")).lags
    for service in FILTERS:
        lines.append(f"{service}: {lags[service].messages} events behind, the oldest for {lags[service].seconds:.1f} s")
        for consumer in await client.consumers(LOG, subscription=service):
            lines.append(f"  {consumer.name} holds {consumer.in_flight}")
    return lines


async def main(command: str, *arguments: str) -> None:
    async with raftq.AsyncClient(URL, name=command) as client:
        await declare(client)
        if command == "shop":
            for order in itertools.count():
                await sell(client, order)
                await asyncio.sleep(0.1)
        elif command == "rewind":
            print(f"{await rewind(client, *arguments)} events come again")
        elif command == "status":
            print(*await status(client), sep="\n")
        else:
            await serve(client, command, print)


if __name__ == "__main__":
    if len(sys.argv) < 2 or sys.argv[1] not in {"shop", "rewind", "status", *FILTERS}:
        sys.exit(__doc__)
    with suppress(KeyboardInterrupt):
        asyncio.run(main(*sys.argv[1:]))
