"""Reads the messages of dead letters from the leader's log, to list them for a client or to forward them."""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from typing import Any

from raftq.base.batch import KEEPS_AGE, Batch, HeaderValue
from raftq.base.ids import Offset, Partition, QueueId
from raftq.base.wire import operations as ops
from raftq.broker.queue.state.dead_letters import DeadLetter
from raftq.broker.server.handlers.delivered_batches import cut_out
from raftq.broker.server.replicas.batches import batch_at
from raftq.errors import ProtocolError
from raftq.log.host import Group


def dead_letter_reply(group: Group, queue: QueueId, partition: Partition, letter: DeadLetter) -> ops.Letter:
    """A dead letter as sent to a client, with the batch that holds its message.

    Raises: ReplicaDamaged, Corrupted.
    """
    offset = Offset(letter.offset)
    first, data = cut_out(batch_at(group, queue, partition, offset), offset, offset + 1)
    return {**_fields(partition, letter), "batch": bytes(data), "position": offset - first}


def _fields(partition: Partition, letter: DeadLetter) -> ops.LetterFacts:
    return {
        "partition": partition,
        "offset": letter.offset,
        "reason": letter.reason,
        "error": letter.error,
        "delivery_count": letter.delivery_count,
        "died_at": letter.died_at,
        "history": list(letter.history),
    }


def read_letters(
    group: Group, queue: QueueId, partition: Partition, letters: Sequence[DeadLetter]
) -> Iterator[dict[str, Any]]:
    """Decode the messages of `letters`, which must be in ascending order.

    Each stored batch is read once, and decoded only from its first to its last dead letter.

    Raises: ReplicaDamaged, Corrupted; NotInstalled if a batch's codec is missing.
    """
    position = 0
    while position < len(letters):
        first = Offset(letters[position].offset)
        found = batch_at(group, queue, partition, first)
        stored, base = Batch(memoryview(found.data)), found.base_offset
        end = bisect_left(letters, base + stored.count, key=lambda letter: letter.offset)
        part = first - base, letters[end - 1].offset + 1 - base
        bodies, keys, headers = stored.bodies(*part), stored.keys(*part), decoded_headers(stored, *part)
        times = stored.times[slice(*part)]
        arrivals = stored.due[slice(*part)] if stored.header.ttl == KEEPS_AGE else None
        for letter in letters[position:end]:
            at = letter.offset - first
            yield {
                **_fields(partition, letter),
                "body": bodies[at],
                "key": keys[at],
                "headers": headers[at],
                "timestamp": times[at],
                "arrived_at": (arrivals and arrivals[at]) or found.log_time,
            }
        position = end


def decoded_headers(stored: Batch, start: int, stop: int) -> list[dict[str, HeaderValue]]:
    """Decode headers, dropping malformed ones so that they block nothing. A publish does not validate them."""
    try:
        return stored.headers(start, stop)
    except ProtocolError:
        if stop - start == 1:
            return [{}]
    return [decoded_headers(stored, at, at + 1)[0] for at in range(start, stop)]
