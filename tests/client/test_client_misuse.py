"""What is asked for wrongly is refused with a type, and with words that say what to do."""

import pytest
from fake_server import run

from raftq.base.text.parsing import check_names
from raftq.broker.queue.commands import SESSIONLESS
from raftq.broker.queue.commands.core import encode_subscribe
from raftq.client.options import MessageOptions
from raftq.errors import InvalidArgument, InvalidQueueName


@pytest.mark.parametrize(
    ("call", "error", "words"),
    [
        (lambda client: client.create_queue(5), InvalidQueueName, "5 is not a queue name"),
        (lambda client: client.send(5, b""), InvalidQueueName, "5 is not a queue name"),
        (lambda client: client.send("q", b"", headers=[1]), InvalidArgument, "headers must map"),
        (lambda client: client.send("q", b"", dedup_id=5), InvalidArgument, "dedup_id must be non-empty text"),
        (
            lambda client: client.send("q", b"", dedup_id="\udcff"),
            InvalidArgument,
            r"dedup_id must be Unicode text, not '\\udcff'",
        ),
        (
            lambda client: client.producer("q", name="\udcff"),
            InvalidArgument,
            r"name must be Unicode text, not '\\udcff'",
        ),
        (lambda client: client.producer("q", name=5), InvalidArgument, "name must be Unicode text, not 5"),
        (lambda client: client.ack([None]), InvalidArgument, "None is not a received message"),
        (lambda client: client.ack(5), InvalidArgument, "received messages, not 5"),
        (lambda client: client.redrive("q", offsets=5), InvalidArgument, "list of receipts"),
        (lambda client: client.redrive("q", offsets=[5]), InvalidArgument, "pairs"),
        (lambda client: client.dead_letters("q", limit="x"), InvalidArgument, "limit must be at least 1"),
        (
            lambda client: client.create_queue("a", visibility_timeout=float("nan")),
            InvalidArgument,
            "visibility_timeout must be at most 86400 seconds, not nan",
        ),
        (
            lambda client: client.create_queue("a", visibility_timeout="soon"),
            InvalidArgument,
            r"visibility_timeout is a number of seconds or a value like",
        ),
        (
            lambda client: client.update_queue("a", backoff="soon"),
            InvalidArgument,
            r"backoff is a number of seconds or a value like",
        ),
        (
            lambda client: client.create_queue("a", retain_seconds=float("inf")),
            InvalidArgument,
            "retain_seconds must be at most 315360000 seconds, not inf",
        ),
        (
            lambda client: client.receive("q", visibility_timeout=float("nan")),
            InvalidArgument,
            "visibility_timeout must be 0 to 86400 seconds, not nan",
        ),
    ],
)
def test_a_wrong_argument_is_an_error_with_a_type_and_says_what_is_right(call, error, words):
    async def scenario(cluster):
        cluster.create_queue("q")
        async with cluster.client() as client:
            with pytest.raises(error, match=words):
                await call(client)

    run(scenario)


def test_a_misspelt_option_is_answered_with_those_there_are():
    with pytest.raises(InvalidArgument, match=r"no option 'prio'; choose from delay, .*priority, "):
        check_names({"prio": 1}, MessageOptions)


def test_a_misspelt_subscription_is_no_queue_without_work():
    """One that some partitions do not know yet is described; so is a queue whose default one has ended."""

    async def scenario(cluster):
        queue = cluster.create_queue("orders", partitions=2)
        subscribe = encode_subscribe(SESSIONLESS, queue=queue.id, partition=1, subscription="billing", start="earliest")
        cluster.groups[2].apply(subscribe)
        async with cluster.client() as client:
            await client.send_many("orders", [b"x"] * 9, keys=[b"%d" % n for n in range(9)])
            billing = await client.describe_queue("orders", subscription="billing")
            assert billing.depth == billing.partitions[1].next_offset > 0
            with pytest.raises(InvalidArgument, match="no subscription 'biling', only billing, def"):
                await client.describe_queue("orders", subscription="biling")
            await client.subscribe("orders", "billing")
            await client.unsubscribe("orders", "default", force=True)
            assert (await client.describe_queue("orders")).subscriptions.keys() == {"billing"}

    run(scenario, groups=2)


def test_a_client_belongs_to_the_loop_that_it_was_opened_in():
    """Whatever is asked of it in the next one: its connections are of a loop that has ended."""

    async def begin(cluster):
        cluster.create_queue("orders")
        client = cluster.client()
        await client.send("orders", b"x")
        return client, await client.receive("orders")

    client, [message] = run(begin)

    async def go_on(_):
        for call in (
            client.connect(),
            client.close(),
            message.ack(),
            client.send("orders", b"x"),
            client.send_many("orders", [b"x"]),
            client.receive("orders"),
            client.list_queues(),
        ):
            with pytest.raises(InvalidArgument, match=r"create one inside each asyncio\.run\(\)"):
                await call

    run(go_on)


def test_a_producer_says_whether_it_was_never_entered_or_is_closed():
    async def scenario(cluster):
        cluster.create_queue("orders")
        async with cluster.client() as client:
            producer = client.producer("orders")
            for call in (producer.submit(b"x"), producer.send(b"x"), producer.send_many([b"x"])):
                with pytest.raises(InvalidArgument, match="the producer is not open; use `async with"):
                    await call
            async with producer:
                await client.send("orders", b"x")
            with pytest.raises(InvalidArgument, match="the producer for 'orders' is closed"):
                await producer.submit(b"x")
        for call in (client.send("orders", b"x"), client.send_many("orders", [b"x"])):
            with pytest.raises(InvalidArgument, match="this client is closed; create a new one"):
                await call

    run(scenario)
