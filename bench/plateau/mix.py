"""One second of a small application: 12 operations, which send six messages. All options are defaults."""

import asyncio
from contextlib import closing
from typing import Final

from bench.plateau.tasks import quote, remind
from raftq import AsyncClient
from raftq.bench.brokers.elasticmq import SqsConnection

_BODY: Final = "x" * 200
_WAIT_SECONDS: Final = 20


class Mix:
    def __init__(self, client: AsyncClient, url: str, gateway_port: int) -> None:
        self._client = client
        self._url = url
        self._gateway_port = gateway_port
        self._sqs_urls: list[str] = []
        self._order = 0

    async def prepare(self) -> None:
        await self._client.create_queue("scripts")
        await self._client.create_queue("orders")
        await self._client.subscribe("orders", "billing", filter={"type": "order.*.paid"})
        with closing(SqsConnection(self._gateway_port)) as sqs:
            for name, attributes in (("mails", {}), ("payments.fifo", {"FifoQueue": "true"})):
                created = await sqs.call("CreateQueue", QueueName=name, Attributes=attributes)
                self._sqs_urls.append(created["QueueUrl"])

    async def run_second(self) -> None:
        """Every key, header and dedup id is new."""
        self._order += 1
        await asyncio.gather(self._tasks(), self._topic(), self._sqs(), self._short_lived_client())

    async def _tasks(self) -> None:
        await remind.using(delay="30s").aenqueue(self._order)
        job = await quote.aenqueue(self._order)
        assert await job.aresult(timeout=3 * _WAIT_SECONDS) == quote(self._order)

    async def _topic(self) -> None:
        headers = {"type": f"order.{self._order}.paid"}
        await self._client.send("orders", _BODY.encode(), headers=headers)
        await _consume(self._client, "orders", "default")
        await _consume(self._client, "orders", "billing")

    async def _sqs(self) -> None:
        url = self._sqs_urls[self._order % len(self._sqs_urls)]
        names = ("MessageGroupId", "MessageDeduplicationId") if url.endswith(".fifo") else ()
        ids = dict.fromkeys(names, str(self._order))
        with closing(SqsConnection(self._gateway_port)) as sqs:
            await sqs.call("SendMessage", QueueUrl=url, MessageBody=_BODY, **ids)
            reply = await sqs.call("ReceiveMessage", QueueUrl=url, WaitTimeSeconds=_WAIT_SECONDS)
            [message] = reply["Messages"]
            await sqs.call("DeleteMessage", QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])

    async def _short_lived_client(self) -> None:
        async with AsyncClient(self._url) as client:
            await client.send("scripts", _BODY.encode())
            await _consume(client, "scripts", "default")


async def _consume(client: AsyncClient, queue: str, subscription: str) -> None:
    messages = await client.receive(queue, subscription=subscription, wait=_WAIT_SECONDS)
    assert messages, f"{queue} delivered nothing to {subscription}"
    await client.ack(messages)
