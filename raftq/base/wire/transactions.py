"""Encodes COMMIT and COMMITTED: a whole transaction in one request, and its log position in one reply.

    COMMIT     group u32 | session u64 | attachment u32 | number u64 | wanted u64 | acks u32 | batches u32
               | acks x { queue u32 | items u32 | subscription_length u8 | subscription | items as in SETTLE }
               | batches x length u32 | the batches | any conditions (`base/batch/conditions.py`)
    COMMITTED  term u64 | index u64 | chain 16 bytes | batches u32
               | batches x { queue u32 | partition u32 | base_offset u64 | count u32 }
               | group u32, only if the entry is in another group than the one that the COMMIT named

All batches and deliveries belong to one group. The decoding rules of `requests.py` apply. A
transaction must fit in one log entry, so it has at most MAX_TRANSACTION_BATCHES batches,
MAX_ACK_RANGES items and MAX_TRANSACTION_BYTES bytes. Each batch, item and subscription adds
`PART_BYTES` to its size.
"""

from struct import Struct
from struct import error as StructError  # noqa: N812 - it is a class, only named like a module.
from typing import Any, Final, NamedTuple

from raftq.base.batch.conditions import MAX_EXPECTED, AppendCondition, decode_conditions, encode_conditions
from raftq.base.ids import GroupId, Index, Offset, PartitionNumber, QueueId, SessionId, Term
from raftq.base.limits import MAX_ACK_RANGES, MAX_QUEUE_NAME, MAX_TRANSACTION_BATCHES, MAX_TRANSACTION_BYTES, OFFSET_MAX
from raftq.base.wire.reading import Buffer
from raftq.base.wire.requests import SettleItem, pack_items, read_text, unpack_items
from raftq.errors import MessageTooLarge, ProtocolError

PART_BYTES: Final = 100
"""An upper bound on one part's overhead in the log."""

_PROBE_BYTES_MAX: Final = 256
"""Room for one empty message. A larger probe would carry bytes past the quotas."""

_COMMIT: Final = Struct("<IQIQQII")
_ACKS: Final = Struct("<IIB")
_ITEM_BYTES: Final = 28
_COMMITTED: Final = Struct("<QQ16sI")
_PLACED: Final = Struct("<IIQI")
_GROUP: Final = Struct("<I")


class SubscriptionAcks(NamedTuple):
    """The acknowledged ranges of one subscription."""

    queue: QueueId
    subscription: str
    items: tuple[SettleItem, ...]


class Commit(NamedTuple):
    """Acks and batches that take effect atomically."""

    group: GroupId
    session: SessionId
    attachment: int
    number: int
    wanted: int
    acks: tuple[SubscriptionAcks, ...]
    batches: tuple[Buffer, ...]
    conditions: tuple[AppendCondition, ...] = ()


class PlacedBatch(NamedTuple):
    """The offsets assigned to one batch of the transaction."""

    queue: QueueId
    partition: PartitionNumber
    base_offset: Offset
    count: int  # type: ignore[assignment]  # Shadows the unused tuple.count.


class Committed(NamedTuple):
    """The transaction is committed: `chain` is the log's hash chain at `index`."""

    term: Term
    index: Index  # type: ignore[assignment]  # As above.
    chain: bytes
    batches: tuple[PlacedBatch, ...]
    group: GroupId | None = None
    """The group whose log has the entry, if the partitions have moved there."""


def is_probe(request: Commit) -> bool:
    """Whether it only asks for an earlier attempt's result. It stores nothing, so no quota or full disk refuses it."""
    cannot_hold = any(condition.next_offset == OFFSET_MAX for condition in request.conditions)
    return cannot_hold and sum(map(len, request.batches)) <= _PROBE_BYTES_MAX


def too_large(request: Commit) -> str | None:
    """The reason why a transaction does not fit in one entry, or None."""
    items = sum([len(each.items) for each in request.acks])
    batches = len(request.batches)
    size = sum(map(len, request.batches)) + PART_BYTES * (batches + items + len(request.acks))
    keys = 0
    for condition in request.conditions:
        size += condition.size
        keys += len(condition.versions)
    if max(keys, len(request.conditions)) > MAX_EXPECTED:
        return f"a transaction expects at most {MAX_EXPECTED} versions, in as many appends"
    if batches <= MAX_TRANSACTION_BATCHES and items <= MAX_ACK_RANGES and size <= MAX_TRANSACTION_BYTES:
        return None
    return (
        f"a transaction of {size} bytes, in {batches} batches and {items} acknowledged ranges; at most "
        f"{MAX_TRANSACTION_BYTES}, {MAX_TRANSACTION_BATCHES} and {MAX_ACK_RANGES} are allowed"
    )


def encode_commit(request: Commit) -> list[Buffer]:
    """Encode a transaction. Raises: MessageTooLarge if it would not fit in one log entry."""
    problem = too_large(request)
    if problem is not None:
        raise MessageTooLarge(f"{problem}; split it into smaller transactions")
    *by, acks, batches, conditions = request
    parts = [_COMMIT.pack(*by, len(acks), len(batches))]
    for queue, subscription, items in acks:
        name = subscription.encode()
        parts += (_ACKS.pack(queue, len(items), len(name)), name, pack_items(items))
    parts += [len(batch).to_bytes(4, "little") for batch in batches]
    last = [encode_conditions(conditions)] if conditions else []
    return [b"".join(parts), *batches, *last]


def decode_commit(body: memoryview) -> Commit:
    group, session, attachment, number, wanted, ack_count, count = _unpack(_COMMIT, body, 0)
    position, left = _COMMIT.size, MAX_ACK_RANGES
    if ack_count > left or count > MAX_TRANSACTION_BATCHES:
        raise ProtocolError(f"a transaction of {ack_count} subscriptions and {count} batches")
    acks = []
    for _ in range(ack_count):
        queue, items, length = _unpack(_ACKS, body, position)
        left -= items
        if left < 0:
            raise ProtocolError(f"a transaction acknowledges at most {MAX_ACK_RANGES} ranges")
        begin = position + _ACKS.size + length
        subscription = read_text(body[position + _ACKS.size : begin], MAX_QUEUE_NAME)
        position = begin + items * _ITEM_BYTES
        acks.append(SubscriptionAcks(queue, subscription, unpack_items(body[:position], begin, items)))
    end = position + 4 * count
    if end > len(body):
        raise ProtocolError(f"a COMMIT claims {count} batches in {len(body)} bytes")
    batches = []
    for length in Struct(f"<{count}I").unpack_from(body, position):
        batches.append(body[end : end + length])
        end += length
    if end > len(body):
        raise ProtocolError("the batches of a COMMIT do not add up to its length")
    conditions = decode_conditions(body[end:])
    request = Commit(group, session, attachment, number, wanted, tuple(acks), tuple(batches), conditions)
    problem = too_large(request)
    if problem is not None:
        raise ProtocolError(problem)
    return request


def encode_committed(reply: Committed) -> list[Buffer]:
    head = _COMMITTED.pack(*reply[:3], len(reply.batches))
    tail = b"" if reply.group is None else _GROUP.pack(reply.group)
    return [b"".join([head, *[_PLACED.pack(*each) for each in reply.batches], tail])]


def decode_committed(body: memoryview) -> Committed:
    term, index, chain, count = _unpack(_COMMITTED, body, 0)
    end = _COMMITTED.size + count * _PLACED.size
    if len(body) not in {end, end + _GROUP.size}:
        raise ProtocolError(f"a COMMITTED claims {count} batches in {len(body)} bytes")
    rows = _PLACED.iter_unpack(body[_COMMITTED.size : end])
    group = _GROUP.unpack_from(body, end)[0] if len(body) > end else None
    return Committed(term, index, chain, tuple(map(PlacedBatch._make, rows)), group)


def _unpack(fields: Struct, body: memoryview, position: int) -> tuple[Any, ...]:
    try:
        return fields.unpack_from(body, position)
    except StructError as error:
        raise ProtocolError("a transaction is cut short") from error
