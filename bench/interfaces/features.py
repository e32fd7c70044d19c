"""Lists the features to time. Each acts once on all messages of a new queue, through every interface that has it.

A client's call returns the number of messages that it has affected, which the run checks. So does a feature's `audit`.
"""

import random
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import batched
from operator import eq
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal

from bench.interfaces import tasks
from raftq import Client
from raftq.bench.brokers.elasticmq import SqsConnection
from raftq.jobs import Batch

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

BASELINE: Final = "send"
KEY: Final = "customer"
ENCRYPTION_KEY: Final = bytes(range(32))
ENCRYPTION_KEYS: Final = f"*={ENCRYPTION_KEY.hex()}"
"""The key for any encrypted queue, as text."""
_SQS_BATCH: Final = 10
_REGIONS: Final = 10
_ENCRYPTED: Final = {"encrypted": True}
_RECEIVE_BATCH: Final = 1_000
_LOG: Final = {"retain": "log"}
_KEYED_LOG: Final = {"retain": "log", "index_keys": True}


@dataclass(frozen=True)
class Trial:
    """One new queue of one partition, and the bodies of its messages."""

    url: str
    queue: str
    bodies: Sequence[bytes]
    folder: Path

    @property
    def count(self) -> int:
        return len(self.bodies)

    @property
    def output(self) -> str:
        """The queue to which transactions forward the messages."""
        return f"{self.queue}-output"

    @property
    def keys(self) -> list[bytes]:
        return [b"key-%d" % number for number in range(self.count)]

    @property
    def positions(self) -> list[tuple[int, int]]:
        return [(0, offset) for offset in range(self.count)]

    def add_jobs(self, batch: Batch) -> None:
        for body in self.bodies:
            batch.add(tasks.handle, body.decode())

    def drawn(self, start: int, stop: int) -> list[int]:
        """A random number for each message."""
        return random.Random(self.count).choices(range(start, stop), k=self.count)


Calls = Any
"""A client whose methods are awaited: `AsyncClient`, or `Client` behind an adapter."""


@dataclass(frozen=True, kw_only=True)
class Feature:
    """`command` has the arguments of `raftq`, of which `send` gets the bodies as lines of its input.

    Neither `setup` nor `audit` is timed. The latter asks the cluster how many messages the feature has acted on.
    """

    options: Mapping[str, Any] = field(default_factory=dict)
    state: Literal["empty", "ready", "delayed", "dead", "consumed"] = "ready"
    setup: Callable[[Client, Trial], None] | None = None
    audit: Callable[[Client, Trial], int] | None = None
    client: Callable[[Calls, Trial], Awaitable[int]] | None = None
    command: str | None = None
    sqs: Callable[[SqsConnection, Trial], Awaitable[int]] | None = None
    spark: Callable[[SparkSession, Trial], int] | None = None

    def prepare(self, client: Client, trial: Trial) -> None:
        """Create the queue, and bring its messages into `state`."""
        client.create_queue(trial.queue, partitions=1, **self.options)
        if self.setup:
            self.setup(client, trial)
        if self.state == "empty":
            return
        key = KEY.encode() if self.options.get("index_keys") else None
        client.send_many(trial.queue, trial.bodies, keys=key, delay="1h" if self.state == "delayed" else None)
        left = trial.count if self.state in {"dead", "consumed"} else 0
        while left:
            messages = client.receive(trial.queue, max_messages=_RECEIVE_BATCH, wait=10)
            if self.state == "dead":
                client.nack(messages, reject=True)
            else:
                client.ack(messages)
            left -= len(messages)


def _sending(
    options: Mapping[str, Any], columns: Callable[[Trial], dict[str, Any]], flags: str, **more: Any
) -> Feature:
    async def send(client: Calls, trial: Trial) -> int:
        return len(await client.send_many(trial.queue, trial.bodies, **columns(trial)))

    return Feature(options=options, state="empty", client=send, command=f"send {{queue}} {flags}", **more)


def _settling(method: str, **how: Any) -> Callable[[Calls, Trial], Awaitable[int]]:
    async def settle(client: Calls, trial: Trial) -> int:
        settled = 0
        while settled < trial.count:
            messages = await client.receive(trial.queue, max_messages=_RECEIVE_BATCH, wait=10)
            await getattr(client, method)(messages, **how)
            settled += len(messages)
        return settled

    return settle


def _calling(
    call: Callable[[Calls, Trial], Awaitable[Any]], affected: Callable[[Any], int] = int
) -> Callable[[Calls, Trial], Awaitable[int]]:
    async def counted(client: Calls, trial: Trial) -> int:
        return affected(await call(client, trial))

    return counted


async def _trim(client: Calls, trial: Trial) -> int:
    await client.trim(trial.queue, trial.count)
    return int((await client.describe_queue(trial.queue)).partitions[0].first_offset)


def _count_encrypted(client: Client, trial: Trial) -> int:
    """Count the bodies that decrypt to their original size. On an encrypted queue, a plain one would raise."""
    queue = client.describe_queue(trial.queue)
    if not queue.options.get("encrypted"):
        return 0
    sizes: list[int] = []
    while len(sizes) < queue.ready:
        messages = client.receive(trial.queue, max_messages=_RECEIVE_BATCH, wait=10)
        sizes += [len(message.body) for message in messages]
    return sizes.count(len(trial.bodies[0]))


async def _decrypt(client: Calls, trial: Trial) -> int:
    bodies: list[bytes] = []
    while len(bodies) < trial.count:
        messages = await client.receive(trial.queue, max_messages=_RECEIVE_BATCH, wait=10)
        bodies += [message.body for message in messages]
        await client.ack(messages)
    return sum(map(eq, bodies, trial.bodies))


def _count_settled(client: Client, trial: Trial) -> int:
    return client.describe_queue(trial.queue).settled


def _subscribe_by_region(client: Client, trial: Trial) -> None:
    """Give each region two subscriptions, of which each has two regions."""
    for number in range(_REGIONS):
        regions = [str(number), str((number + 1) % _REGIONS)]
        client.subscribe(trial.queue, f"service-{number}", filter={"region": regions})
    client.unsubscribe(trial.queue, "default")


def _count_fanned_out(client: Client, trial: Trial) -> int:
    subscriptions = client.describe_queue(trial.queue).subscriptions
    return sum(each.ready for each in subscriptions.values()) // 2


async def _send_in_transaction(client: Calls, trial: Trial) -> int:
    async with client.transaction() as transaction:
        for body in trial.bodies:
            await transaction.send(trial.queue, body)
    return len(transaction.receipts)


def _create_output(client: Client, trial: Trial) -> None:
    client.create_queue(trial.output, partitions=1, colocate_with=trial.queue)


async def _forward_in_transactions(client: Calls, trial: Trial) -> int:
    forwarded = 0
    while forwarded < trial.count:
        async with client.transaction() as transaction:
            messages = await transaction.receive(trial.queue, max_messages=_RECEIVE_BATCH, wait=10)
            for message in messages:
                await transaction.send(trial.output, message.body)
            await transaction.ack(messages)
        forwarded += len(transaction.receipts)
    return forwarded


def _connect_tasks(_client: Client, trial: Trial) -> None:
    """Connect, and create the task's queue, with a job that does not become due."""
    tasks.jobs.configure(trial.url)
    tasks.handle.using(delay="1h").enqueue("")


def _store_jobs(client: Client, trial: Trial) -> None:
    _connect_tasks(client, trial)
    with tasks.jobs.batch() as batch:
        trial.add_jobs(batch)


def _sqs_sending(fields: Callable[[int], dict[str, Any]]) -> Callable[[SqsConnection, Trial], Awaitable[int]]:
    async def send(sqs: SqsConnection, trial: Trial) -> int:
        sent = 0
        for batch in batched(enumerate(trial.bodies), _SQS_BATCH, strict=False):
            entries = [{"Id": str(number), "MessageBody": body.decode(), **fields(number)} for number, body in batch]
            reply = await sqs.call("SendMessageBatch", QueueUrl=trial.queue, Entries=entries)
            sent += len(reply["Successful"])
        return sent

    return send


async def _sqs_drain(sqs: SqsConnection, trial: Trial) -> int:
    deleted = 0
    while deleted < trial.count:
        reply = await sqs.call(
            "ReceiveMessage", QueueUrl=trial.queue, MaxNumberOfMessages=_SQS_BATCH, WaitTimeSeconds=10
        )
        entries = [{"Id": each["MessageId"], "ReceiptHandle": each["ReceiptHandle"]} for each in reply["Messages"]]
        reply = await sqs.call("DeleteMessageBatch", QueueUrl=trial.queue, Entries=entries)
        deleted += len(reply["Successful"])
    return deleted


async def _sqs_describe(sqs: SqsConnection, trial: Trial) -> int:
    reply = await sqs.call("GetQueueAttributes", QueueUrl=trial.queue, AttributeNames=["All"])
    return int(reply["Attributes"]["ApproximateNumberOfMessages"])


def _spark_write(spark: SparkSession, trial: Trial, **options: str) -> int:
    rows = spark.range(trial.count, numPartitions=1).selectExpr(f"rpad(id, {len(trial.bodies[0])}) AS body")
    rows.write.save(format="raftq", mode="append", servers=trial.url, queue=trial.queue, **options)
    with Client(trial.url) as client:
        return client.describe_queue(trial.queue).ready


def _spark_read(spark: SparkSession, trial: Trial) -> int:
    return spark.read.load(format="raftq", servers=trial.url, queue=trial.queue).count()


def _spark_export(spark: SparkSession, trial: Trial) -> int:
    from raftq.spark.pipeline.export import export  # noqa: PLC0415 - only this interface needs the extra.

    return export(trial.url, trial.folder / trial.queue, queues=[trial.queue], spark=spark).messages


def _spark_replay(spark: SparkSession, trial: Trial) -> int:
    from raftq.spark.pipeline.replay import replay  # noqa: PLC0415 - only this interface needs the extra.

    return replay(trial.url, trial.url, queues=[trial.queue], prefix="copy-", speed="max", spark=spark).messages


FEATURES: Final = {
    BASELINE: _sending({}, lambda _: {}, "", sqs=_sqs_sending(lambda _: {}), spark=_spark_write),
    "send with keys": _sending(
        {"ordering": "key"},
        lambda trial: {"keys": trial.keys},
        f"--key {KEY}",
    ),
    "send with headers": _sending(
        {},
        lambda trial: {"headers": [{"region": each} for each in trial.drawn(0, 50)]},
        "--header region=7",
        sqs=_sqs_sending(lambda at: {"MessageAttributes": {"region": {"DataType": "Number", "StringValue": f"{at}"}}}),
    ),
    "send with priorities": _sending({"priorities": 5}, lambda trial: {"priority": trial.drawn(0, 5)}, "--priority 3"),
    "send with delays": _sending(
        {},
        lambda trial: {"delay": trial.drawn(600, 900)},
        "--delay 10m",
        sqs=_sqs_sending(lambda number: {"DelaySeconds": 600 + number % 300}),
    ),
    "send with a ttl": _sending({}, lambda trial: {"ttl": trial.drawn(600, 900)}, "--ttl 10m"),
    "send with dedup ids": _sending({"dedup_window": "1h"}, lambda trial: {"dedup_id": trial.keys}, "--dedup-id run"),
    "send compressed": _sending({"compression": "zstd"}, lambda _: {}, ""),
    "send encrypted": _sending(
        _ENCRYPTED,
        lambda _: {},
        "",
        audit=_count_encrypted,
        sqs=_sqs_sending(lambda _: {}),
        spark=partial(_spark_write, encryptionKeys=ENCRYPTION_KEYS),
    ),
    "send to filtered subscriptions": _sending(
        {},
        lambda trial: {"headers": [{"region": str(each)} for each in trial.drawn(0, _REGIONS)]},
        "--header region=7",
        setup=_subscribe_by_region,
        audit=_count_fanned_out,
        sqs=_sqs_sending(
            lambda at: {"MessageAttributes": {"region": {"DataType": "String", "StringValue": f"{at % _REGIONS}"}}}
        ),
    ),
    "send in a transaction": Feature(
        state="empty", audit=lambda client, trial: client.describe_queue(trial.queue).ready, client=_send_in_transaction
    ),
    "append": Feature(
        options=_KEYED_LOG,
        state="empty",
        client=_calling(lambda client, trial: client.append(trial.queue, trial.bodies, keys=KEY.encode()), len),
    ),
    "receive and ack": Feature(client=_settling("ack"), command="receive {queue} --max {count}", sqs=_sqs_drain),
    "receive and nack": Feature(client=_settling("nack", delay="1h")),
    "receive and reject": Feature(client=_settling("nack", reject=True)),
    "receive encrypted": Feature(
        options=_ENCRYPTED,
        audit=_count_settled,
        client=_decrypt,
        command="receive {queue} --max {count}",
        sqs=_sqs_drain,
    ),
    "forward in transactions": Feature(setup=_create_output, audit=_count_settled, client=_forward_in_transactions),
    "enqueue jobs": Feature(
        state="empty",
        setup=_connect_tasks,
        audit=lambda client, _: client.describe_queue(tasks.QUEUE).ready,
        client=lambda client, trial: client.enqueue_jobs(trial),
    ),
    "run jobs": Feature(
        state="empty",
        setup=_store_jobs,
        audit=lambda client, _: client.describe_queue(tasks.QUEUE).settled,
        client=lambda client, _: client.run_jobs(),
        command=f"worker --app {tasks.__name__}:jobs --burst",
    ),
    "read a log": Feature(
        options=_LOG,
        client=lambda client, trial: client.count_read(trial.queue),
        command="tail {queue} --no-follow",
        spark=_spark_read,
    ),
    "read a key": Feature(
        options=_KEYED_LOG,
        client=_calling(
            lambda client, trial: client.read_key(trial.queue, KEY.encode()), lambda history: len(history.messages)
        ),
        command=f"tail {{queue}} --no-follow --key {KEY}",
    ),
    "describe": Feature(
        client=_calling(lambda client, trial: client.describe_queue(trial.queue), lambda queue: queue.ready),
        command="queue describe {queue}",
        sqs=_sqs_describe,
    ),
    "message status": Feature(
        client=_calling(lambda client, trial: client.message_status(trial.queue, trial.positions), len),
        command="queue status {queue} {positions}",
    ),
    "cancel": Feature(
        state="delayed",
        client=_calling(lambda client, trial: client.cancel(trial.queue, trial.positions)),
        command="queue cancel {queue} {positions}",
    ),
    "purge": Feature(
        client=_calling(lambda client, trial: client.purge_queue(trial.queue)), command="queue purge {queue}"
    ),
    "list dead letters": Feature(
        state="dead",
        client=_calling(lambda client, trial: client.dead_letters(trial.queue), len),
        command="dead list {queue} --limit 0",
    ),
    "redrive": Feature(
        state="dead",
        client=_calling(lambda client, trial: client.redrive(trial.queue), lambda redriven: redriven.count),
        command="dead redrive {queue}",
    ),
    "seek": Feature(
        options=_LOG,
        state="consumed",
        client=_calling(
            lambda client, trial: client.seek(trial.queue, "default", to="earliest"), lambda result: result.repeated
        ),
        command="queue seek {queue} --subscription default --to earliest",
    ),
    "trim": Feature(options=_LOG, state="consumed", client=_trim, command="queue trim {queue} --before {count}"),
    "delete a key": Feature(
        options=_KEYED_LOG,
        state="consumed",
        client=_calling(lambda client, trial: client.delete_key(trial.queue, KEY.encode())),
        command=f"queue delete-key {{queue}} {KEY}",
    ),
    "export": Feature(options=_LOG, spark=_spark_export),
    "replay": Feature(options=_LOG, spark=_spark_replay),
}
