"""Publishes the letters that a move task or the dashboard takes out of a dead-letter queue."""

import time
from collections.abc import Sequence

from raftq.client.message import BaseMessage
from raftq.client.returning import copies_of
from raftq.gateway.federation import partition_name
from raftq.gateway.sqs.call import SqsCall
from raftq.gateway.sqs.content import DEAD, SYSTEM
from raftq.gateway.sqs.message_ids import original_id
from raftq.gateway.sqs.publishing import publish_bodies
from raftq.gateway.sqs.sqs_queue import SqsQueue


async def publish_copies(
    call: SqsCall, letters: Sequence[BaseMessage], *, source: SqsQueue, target: SqsQueue
) -> None:
    """Publish each letter as a new message, which shows the deduplication id that the letter showed.

    The target deduplicates by the letter's position instead, so two letters of one message both return.
    """
    copies = await copies_of(
        letters,
        queue=target.name,
        config=target.config,
        describe=call.client.describe_queue,
        clock=lambda: time.time_ns() // 1_000,
    )
    if not copies:
        return
    for letter, copy in copies.items():
        if source.is_fifo and DEAD + "queue" in letter.headers:
            shown_id = await original_id(call, source, letter)
            copy.headers[SYSTEM + "MessageDeduplicationId"] = shown_id
    dedup_ids = [
        f"moved {source.id} {partition_name(letter, letter.partition)} {letter.offset}"
        for letter in copies
    ]
    await publish_bodies(
        call.client,
        target,
        [call.stored_body(target, letter.body) for letter in copies],
        keys=[letter.key for letter in copies],
        headers=[copy.headers for copy in copies.values()],
        timestamp=[copy.timestamp for copy in copies.values()],
        dedup_id=dedup_ids if target.deduplicates else None,
    )
