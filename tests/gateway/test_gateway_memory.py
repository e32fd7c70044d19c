"""The gateway's budgets for requests and responses."""

import asyncio

import pytest
from gateway_world import now, run
from starlette.responses import Response

from raftq.base.limits import KIB, MIB
from raftq.gateway.memory import MemoryBudget, MemoryClaim, MemoryOwner, counted


def test_neither_a_user_nor_a_queue_takes_all_the_room():
    budget = MemoryBudget(16 * MIB)

    def fill(owner):
        return sum(MemoryClaim(budget, owner).try_resize(MIB) for _ in range(100))

    assert fill(MemoryOwner("shop", "orders")) == 8
    assert fill(MemoryOwner("shop")) == 4
    assert fill(MemoryOwner("billing")) == 3
    assert MemoryClaim(budget, MemoryOwner("shop")).try_resize(KIB)


def test_a_response_counts_until_its_last_write():
    budget, body = MemoryBudget(MIB), bytes(range(256)) * 999
    written = []

    async def send(message):
        assert budget.used == len(body)
        written.append(message.get("body", b""))

    asyncio.run(counted(Response(body), MemoryClaim(budget, MemoryOwner(None)))({}, None, send))
    assert b"".join(written) == body
    assert budget.used == 0


@pytest.mark.parametrize("options", [{}, {"ordering": "key"}])
@pytest.mark.parametrize("wait", [0, 3])
def test_unread_responses_are_bounded_and_cost_no_message_a_receive(options, wait):
    budget = MemoryBudget(4 * MIB)

    async def scenario(gateway):
        claims = []

        async def poll(queue):
            claims.append(MemoryClaim(budget, MemoryOwner(None)))
            fields = {"WaitTimeSeconds": wait, "AttributeNames": ["All"], "VisibilityTimeout": 600}
            return await gateway.call("ReceiveMessage", queue, claim=claims[-1], **fields)

        await gateway.admin.create_queue("large", **options)
        await gateway.admin.create_queue("quiet")
        assert await poll("large") == {}  # So the next takes expect too little.
        for number in range(30):
            await gateway.admin.send("large", b"x" * 512 * KIB, key=b"%d" % number)
        replies = await asyncio.gather(*(poll("large") for _ in range(5)))
        replies += await asyncio.gather(*(poll("large") for _ in range(25)))
        assert 2 * MIB <= budget.used < 3 * MIB
        assert {reply.get("Error") for reply in replies} == {None, "ServiceUnavailable"}

        began = now()
        await gateway.admin.send("quiet", b"y" * 100 * KIB)
        assert (await poll("quiet"))["Messages"]
        assert now() - began < 1

        messages = [message for reply in replies for message in reply.get("Messages", ())]
        while len(messages) < 30:
            for claim in claims:
                claim.release()
            assert budget.used == 0
            messages += (await poll("large"))["Messages"]
        assert {each["Attributes"]["ApproximateReceiveCount"] for each in messages} == {"1"}

    run(scenario)


def test_a_refused_peek_counts_no_receive():
    budget = MemoryBudget(MIB)
    MemoryClaim(budget, MemoryOwner("other")).resize(MIB)

    async def scenario(gateway):
        await gateway.admin.create_queue("large")
        await gateway.send("large", "x" * 100 * KIB)
        claim = MemoryClaim(budget, MemoryOwner(None))
        refused = await gateway.call("ReceiveMessage", "large", claim=claim, VisibilityTimeout=0)
        assert refused["Error"] == "ServiceUnavailable"
        reply = await gateway.call("ReceiveMessage", "large", AttributeNames=["All"])
        assert reply["Messages"][0]["Attributes"]["ApproximateReceiveCount"] == "1"

    run(scenario)


def test_small_messages_pass_a_full_budget():
    budget = MemoryBudget(MIB)
    MemoryClaim(budget, MemoryOwner("other")).resize(MIB)

    async def scenario(gateway):
        await gateway.admin.create_queue("quiet")
        await gateway.send("quiet", "small")
        began = now()
        assert await gateway.receive("quiet", claim=MemoryClaim(budget, MemoryOwner(None)))
        assert now() - began < 1

    run(scenario)
