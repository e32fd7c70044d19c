"""Sets up the shared `DeadLetterReturner` with the gateway's keys and publisher.

SQS move tasks and the dashboard's redrive use it to send dead letters back from a dead-letter queue.
"""

import time
from functools import partial

from raftq.base.reserved_names import DEAD_HEADER_PREFIX
from raftq.client.internal.messages import BaseMessage
from raftq.federation.internal.requests import clusters_with
from raftq.gateway.sqs.call import SqsCall
from raftq.gateway.sqs.message_ids import original_id
from raftq.gateway.sqs.publishing import publish_bodies
from raftq.gateway.sqs.sqs_queue import SqsQueue
from raftq.jobs.calls.progress import first_job_header
from raftq.jobs.calls.reading import level_in
from raftq.jobs.calls.returns import DeadLetterReturner


def return_between(call: SqsCall, *, source: SqsQueue, target: SqsQueue) -> DeadLetterReturner:
    """Prepare to move dead letters from `source` to `target`, with the caller's permissions.

    The copies from a FIFO queue keep the deduplication id that SQS clients saw on the dead letters.
    """

    async def shown_id(letter: BaseMessage) -> str | None:
        is_fifo_letter = source.is_fifo and DEAD_HEADER_PREFIX + "queue" in letter.headers
        return await original_id(call, source, letter) if is_fifo_letter else None

    return DeadLetterReturner(
        client=call.client,
        source=source,
        target=target,
        keyring=call.keyring,
        clock=lambda: time.time_ns() // 1_000,
        publish=partial(publish_bodies, call.client, target),
        shown_id=shown_id,
        clusters=partial(clusters_with, call.client, target.name),
        added_headers=first_job_header,
        priority_in=level_in,
    )
