"""Decodes and validates the command headers of the queue state machine; see `layout` for their bytes.

The leader calls `check` before a command enters the log, and every replica calls `decode` to apply it.

Rules:
1. Every count is checked against the header's length before it is used.
2. Any input raises at most ProtocolError, UnsupportedVersion or InvalidArgument.
3. A receive's message count, byte limit and visibility are clamped to their maximums. A value whose meaning
   would change by clamping is rejected.
4. For deliveries and acks, `check` takes constant time, so that the leader does not decode them twice.

The items of a large ack or nack are decoded into forms that create a `DeliveryItem` object only on demand.
An item is a range of offsets in one delivery. Mixed priorities make about one item per message, and an ack of
those reads only the offsets.
"""

from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import groupby, repeat, starmap
from operator import lt
from struct import Struct
from typing import Annotated, Final, NamedTuple

import msgspec

from raftq.base.batch import STAMP_BYTES, read_stamp
from raftq.base.ids import MAX_GENERATION, PartitionNumber, ProducerId, QueueId, SessionId
from raftq.base.limits import (
    DELAY_US_MAX,
    FORMAT_VERSION,
    MAX_ACK_RANGES,
    MAX_COMMANDS,
    MAX_PARTITIONS,
    MAX_REASON_BYTES,
    MAX_RECEIVE_BYTES,
    MAX_RECEIVE_MESSAGES,
    RETENTION_US_MAX,
    VISIBILITY_US_MAX,
)
from raftq.base.queue_options import NO_POLICY, SubscriptionPolicy, SubscriptionSpec
from raftq.broker.queue.commands import core, layout, lease_commands, retention_commands
from raftq.broker.queue.commands.core import (
    DELIVERY_OF,
    ActivateLevel,
    Claim,
    Commit,
    DeliverRequest,
    DeliveryItem,
    DeliveryKey,
    ItemFields,
    SetLead,
    read_activate_level,
    read_claim,
    read_set_lead,
    split_open_as,
)
from raftq.broker.queue.commands.dead_letter_commands import (
    AnnounceDeath,
    DeadLetterShipment,
    Forward,
    ReportDeaths,
    SetMissingTarget,
    read_announce_death,
    read_missing_target,
    read_report_deaths,
)
from raftq.broker.queue.commands.layout import (
    ITEM_STRUCT,
    NO_SESSION,
    OFFSET_MAX,
    CommandSender,
    check_end,
    exactly,
    read_names,
    unpacked,
)
from raftq.broker.queue.commands.move_commands import Move, OpenGuest, read_move, read_open_guest
from raftq.broker.queue.commands.offset_commands import (
    Cancel,
    Redeliver,
    SetCursor,
    Skip,
    Wake,
    mask_bytes,
    read_redeliver,
    read_skip,
    read_wake,
)
from raftq.broker.queue.commands.recovery_commands import (
    DiscardLost,
    JumpGroup,
    RestartPartition,
    read_discard_lost,
    read_jump,
    split_at_floor,
)
from raftq.broker.queue.commands.retention_commands import (
    AgeOut,
    CleanUp,
    DiscardUnasked,
    Expire,
    ReleaseHistory,
    SetHold,
    read_age_out,
    read_clean_up,
    read_discard_unasked,
    read_expire,
    read_release_history,
    read_set_hold,
)
from raftq.broker.queue.commands.subscription_commands import (
    MatchStored,
    OrderSeek,
    Seek,
    SetFilter,
    SetPolicy,
    Sweep,
    read_filter_text,
    read_match_stored,
    read_order_seek,
    read_seek,
    read_set_filter,
    read_set_policy,
    read_sweep,
    split_with_policy,
)
from raftq.broker.queue.config import check_policy_text, check_subscription_name, shared_config
from raftq.broker.queue.structures.lazy_tuple import LazyTuple
from raftq.errors import Corrupted, InvalidArgument, ProtocolError, UnsupportedVersion

BULK_ITEMS: Final = 8
"""From this many items on, a command tries to handle them together."""
ITEMS_MIN: Final = 32
"""From this many on, it tries to decode them by column."""

# An item in 32-bit words: five name the delivery, and each offset takes two.
_WORDS: Final = ITEM_STRUCT.size // 4
_START_WORD: Final = 5
_STOP_WORD: Final = 7

Command = (
    core.Tick
    | core.Configure
    | core.Drop
    | core.OpenSession
    | core.Attach
    | core.Release
    | core.OpenProducer
    | core.Deliver
    | core.Ack
    | core.Nack
    | core.Extend
    | core.Start
    | core.Subscribe
    | core.Unsubscribe
    | core.RenewSubscription
    | core.Purge
    | core.PurgeDead
    | core.Redrive
    | Cancel
    | OrderSeek
    | Seek
    | SetCursor
    | SetFilter
    | MatchStored
    | SetPolicy
    | AnnounceDeath
    | ReportDeaths
    | SetHold
    | Sweep
    | Wake
    | Skip
    | Redeliver
    | SetMissingTarget
    | ReleaseHistory
    | Expire
    | AgeOut
    | DiscardUnasked
    | CleanUp
    | DiscardLost
    | retention_commands.RemoveMessages
    | retention_commands.ForgetKeys
    | retention_commands.NoteDeletedKey
    | retention_commands.SetErasure
    | Forward
    | ActivateLevel
    | Claim
    | SetLead
    | Commit
    | lease_commands.TakeLeases
    | lease_commands.SettleLeases
    | RestartPartition
    | JumpGroup
    | Move
    | OpenGuest
)
_ConfigMap = dict[str, int | bool | str]


class ItemColumns(LazyTuple[DeliveryItem]):
    """Items of one delivery, as a list of starts and a list of stops."""

    __slots__ = ("delivery", "starts", "stops")

    def __init__(self, delivery: DeliveryKey, starts: list[int], stops: list[int]) -> None:
        super().__init__()
        self.delivery = delivery
        self.starts = starts
        self.stops = stops

    def __len__(self) -> int:
        return len(self.starts)

    def _create(self) -> Iterator[DeliveryItem]:
        queue, partition, name, number = self.delivery
        same = repeat(queue), repeat(partition), repeat(name), repeat(number)
        return _as_items(zip(*same, self.starts, self.stops, strict=False))


class ItemRows(LazyTuple[DeliveryItem]):
    """Items of any deliveries, as plain tuples."""

    __slots__ = ("fields",)

    def __init__(self, fields: list[ItemFields]) -> None:
        super().__init__()
        self.fields = fields

    def __len__(self) -> int:
        return len(self.fields)

    def _create(self) -> Iterator[DeliveryItem]:
        return _as_items(self.fields)


def _as_items(rows: Iterable[ItemFields]) -> Iterator[DeliveryItem]:
    return map(tuple.__new__, repeat(DeliveryItem), rows)


def items_from(rows: list[ItemFields]) -> Sequence[DeliveryItem]:
    return ItemRows(rows) if len(rows) >= BULK_ITEMS else [tuple.__new__(DeliveryItem, row) for row in rows]


def fields_of(items: Sequence[DeliveryItem]) -> Sequence[ItemFields]:
    return items.fields if type(items) is ItemRows else items


def by_delivery(items: Sequence[DeliveryItem]) -> Iterator[Sequence[DeliveryItem]]:
    """The items in order, in parts. A run of `BULK_ITEMS` or more of one delivery is an `ItemColumns`."""
    if type(items) is ItemColumns or len(items) < BULK_ITEMS:
        yield items
        return
    for delivery, group in groupby(fields_of(items), DELIVERY_OF):
        run = list(group)
        if len(run) < BULK_ITEMS:
            yield items_from(run)
        else:
            starts = [start for _, _, _, _, start, _ in run]
            stops = [stop for _, _, _, _, _, stop in run]
            yield ItemColumns(delivery, starts, stops)


def read_columns(encoded: bytes, names: list[str]) -> ItemColumns | None:
    """Decode items column by column; None unless they are all valid and of one delivery."""
    words = array("I", encoded)
    count = len(words) // _WORDS
    for at in range(_START_WORD):
        if words[at::_WORDS].tobytes() != words[at : at + 1].tobytes() * count:
            return None
    queue, partition, name, number, _, _ = ITEM_STRUCT.unpack_from(encoded)
    starts, stops = _offsets(words, _START_WORD, count), _offsets(words, _STOP_WORD, count)
    if name >= len(names) or max(stops) > OFFSET_MAX or not all(map(lt, starts, stops)):
        return None
    return ItemColumns((queue, partition, names[name], number), starts, stops)


def _offsets(words: "array[int]", at: int, count: int) -> list[int]:
    """Extract the 64-bit field that begins at word `at` of each item."""
    halves = array("I", bytes(8 * count))
    halves[::2], halves[1::2] = words[at::_WORDS], words[at + 1 :: _WORDS]
    return array("Q", halves.tobytes()).tolist()


def _by(values: tuple[int, ...]) -> CommandSender:
    _, _, _, _, session, attachment, number, wanted = values
    if wanted > number:
        raise InvalidArgument(f"a session wants replies from number {wanted} on, but sent {number}")
    # `attachment` numbers the session's connection, and `wanted` is the lowest command whose reply it awaits.
    return CommandSender(SessionId(session), attachment, number, wanted)


def _items_shape(header: bytes, extra: int, least: int = 1) -> tuple[tuple[int, ...], int]:
    """Check the length of a command that lists ranges; return its fixed fields, and where the ranges end."""
    values = unpacked(layout.BY_STRUCT, header)
    count = values[3]
    end = layout.BY_STRUCT.size + extra + count * layout.ITEM_STRUCT.size
    if not least <= count <= MAX_ACK_RANGES or end > len(header):
        raise ProtocolError(f"a command claims {count} ranges in {len(header)} bytes")
    return values, end


def _items(header: bytes, extra: int, least: int = 1) -> tuple[CommandSender, Sequence[DeliveryItem], int]:
    values, end = _items_shape(header, extra, least)
    by = _by(values)
    begin = layout.BY_STRUCT.size + extra
    names, after = read_names(header, end, values[2])
    if values[3] >= ITEMS_MIN and (columns := read_columns(header[begin:end], names)):
        return by, columns, after
    rows: list[core.ItemFields] = []
    for queue, partition, name, delivery, start, stop in layout.ITEM_STRUCT.iter_unpack(header[begin:end]):
        if start >= stop or stop > OFFSET_MAX or name >= len(names):
            raise InvalidArgument(
                f"a range of queue {queue}, partition {partition} is empty, too high or unnamed: {start} to {stop}"
            )
        rows.append((queue, partition, names[name], delivery, start, stop))
    return by, items_from(rows), after


def _read_ack(header: bytes) -> core.Ack:
    by, items, end = _items(header, 0)
    check_end(header, end)
    return core.Ack(by, items)


def _read_commit(header: bytes) -> Commit:
    items: Sequence[DeliveryItem]
    end = layout.BY_STRUCT.size
    is_append = len(header) == end + STAMP_BYTES
    if is_append and (values := layout.BY_STRUCT.unpack_from(header))[2:4] == (0, 0):
        by, items = _by(values), []  # No names and no ranges.
    else:
        by, items, end = _items(header, 0, least=0)
    starts = range(end, len(header), STAMP_BYTES)
    if not (items or starts) or len(starts) >= MAX_COMMANDS:
        raise ProtocolError(f"a commit cannot have {len(items)} ranges and {len(starts)} publishes")
    try:
        stamps = tuple([read_stamp(header[at : at + STAMP_BYTES]) for at in starts])
    except Corrupted as error:
        raise ProtocolError(f"a commit has a malformed stamp: {error}") from error
    return Commit(by, items, stamps)  # A stamp gives one publish its partition and offsets.


def _read_nack(header: bytes) -> core.Nack:
    by, items, end = _items(header, layout.NACK_STRUCT.size)
    delay, flags, length = unpacked(layout.NACK_STRUCT, header, layout.BY_STRUCT.size)
    if not 0 <= delay <= DELAY_US_MAX:
        raise InvalidArgument(f"a delay is 0 to {DELAY_US_MAX} us, not {delay}")
    if flags > 3 or length > MAX_REASON_BYTES:
        raise ProtocolError(f"a nack has flags {flags} and a reason of {length} bytes")
    check_end(header, end + length)
    # The encoder may have truncated the reason inside a character.
    reason = header[end:].decode(errors="replace")
    return core.Nack(by, items, delay, bool(flags & 1), bool(flags & 2), reason)


def _read_extend(header: bytes) -> core.Extend:
    by, items, end = _items(header, layout.EXTEND_STRUCT.size)
    (visibility,) = unpacked(layout.EXTEND_STRUCT, header, layout.BY_STRUCT.size)
    check_end(header, end)
    if not 1 <= visibility <= VISIBILITY_US_MAX:
        raise InvalidArgument(f"a visibility is 1 to {VISIBILITY_US_MAX} us, not {visibility}")
    return core.Extend(by, items, visibility)


def _read_start(header: bytes) -> core.Start:
    return core.Start(*_read_ack(header))


def _deliver_shape(header: bytes) -> tuple[int, int, int]:
    """Check a DELIVER's length; return its numbers of names and of receive requests, and where the latter end."""
    _, _, names, count = unpacked(layout.DELIVER_STRUCT, header)
    end = layout.DELIVER_STRUCT.size + count * layout.TAKER_STRUCT.size
    if not 1 <= count <= MAX_COMMANDS or end > len(header):
        raise ProtocolError(f"a deliver claims {count} takers in {len(header)} bytes")
    return names, count, end


def _read_deliver(header: bytes) -> core.Deliver:
    name_count, _, end = _deliver_shape(header)
    rows = list(layout.TAKER_STRUCT.iter_unpack(header[layout.DELIVER_STRUCT.size : end]))
    partitions_end = end + 4 * sum([row[-2] for row in rows])
    if partitions_end > len(header):
        raise ProtocolError("a DELIVER has fewer partitions than it declares")
    names, after = read_names(header, partitions_end, name_count)
    check_end(header, after)
    numbers = memoryview(header[end:partitions_end]).cast("I")
    takers = []  # The receive requests.
    for *row, flags in rows:
        if flags > 1:
            raise ProtocolError(f"a taker has unknown flags {flags}")
        session, attachment, name, number, wanted, queue, messages, size, visibility, count = row
        if name >= len(names) or count > MAX_PARTITIONS or wanted > number or visibility < 0:
            raise InvalidArgument(
                f"a taker of session {session} has no subscription, more than {MAX_PARTITIONS} "
                "partitions, wants replies it has not asked for, or a negative visibility"
            )
        partitions: tuple[PartitionNumber, ...] = ()
        if count:
            partitions = tuple(map(PartitionNumber, numbers[:count]))
            numbers = numbers[count:]
        takers.append(
            DeliverRequest(
                SessionId(session),
                attachment,
                number,
                wanted,
                QueueId(queue),
                names[name],
                min(max(messages, 1), MAX_RECEIVE_MESSAGES),
                min(max(size, 1), MAX_RECEIVE_BYTES),
                min(visibility, VISIBILITY_US_MAX),
                partitions,
                bool(flags),
            )
        )
    return core.Deliver(tuple(takers))


def _where(header: bytes, fields: Struct, names: int) -> tuple[CommandSender, tuple[int, ...], list[str], int]:
    """The parts of a command on one subscription, and where its names end."""
    values = unpacked(layout.BY_STRUCT, header)
    if values[2] != names or values[3]:
        raise ProtocolError(f"a command on one subscription has {values[2]} names")
    body = unpacked(fields, header, layout.BY_STRUCT.size)
    found, end = read_names(header, layout.BY_STRUCT.size + fields.size, names)
    return _by(values), body, found[1:], end


def _read_subscribe(header: bytes) -> core.Subscribe:
    by, (queue, partition, origin, offset, expires), (name,), end = _where(header, layout.SUBSCRIBE_STRUCT, 1)
    text = ""
    matches = None
    if header[0] == layout.SUBSCRIBE_STORED:
        matches = core.MatchCount(*unpacked(layout.MATCH_COUNT_STRUCT, header, end))
        end += layout.MATCH_COUNT_STRUCT.size
    if header[0] != layout.SUBSCRIBE:
        text = read_filter_text(str(header[end:], "latin-1"))
    else:
        check_end(header, end)
    if not 0 <= expires <= RETENTION_US_MAX:
        raise InvalidArgument(f"expires_after is 0 to {RETENTION_US_MAX} us, not {expires}")
    if origin > 2 or offset > OFFSET_MAX:
        raise InvalidArgument("a subscription starts at earliest, latest or an offset")
    start = (core.EARLIEST, core.LATEST, offset)[origin]
    name = check_subscription_name(name)
    return core.Subscribe(by, QueueId(queue), PartitionNumber(partition), name, start, expires, text, matches=matches)


def _read_subscribe_with_policy(header: bytes) -> core.Subscribe:
    policy, wrapped = split_with_policy(header)
    command = decode(wrapped) if wrapped and wrapped[0] != layout.SUBSCRIBE_WITH_POLICY else None
    if not isinstance(command, core.Subscribe) or command.by.session != NO_SESSION:
        raise ProtocolError("a SUBSCRIBE_WITH_POLICY must wrap a command that subscribes, without a session")
    return command._replace(policy=policy)


def _read_cancel(header: bytes) -> Cancel:
    values = unpacked(layout.BY_STRUCT, header)
    queue, partition = unpacked(layout.WHERE_STRUCT, header, layout.BY_STRUCT.size)
    begin = layout.BY_STRUCT.size + layout.WHERE_STRUCT.size
    if len(header) - begin != values[3] * layout.RANGE_STRUCT.size or values[3] > MAX_ACK_RANGES:
        raise ProtocolError(f"a cancel claims {values[3]} ranges in {len(header)} bytes")
    ranges = _ranges(header[begin:])
    ready = header[0] == layout.CANCEL_READY  # Not only scheduled messages.
    return Cancel(_by(values), QueueId(queue), PartitionNumber(partition), ranges, ready=ready)


def _read_cancel_filtered(header: bytes) -> Cancel:
    _, _, name_count, range_count, *_ = unpacked(layout.BY_STRUCT, header)
    ranges_start = layout.BY_STRUCT.size + layout.WHERE_STRUCT.size
    names_start = ranges_start + range_count * layout.RANGE_STRUCT.size
    command = _read_cancel(header[:names_start])
    (_default, *names), masks_start = read_names(header, names_start, name_count)
    width = mask_bytes(name_count)
    if not names or len(header) - masks_start != range_count * width:
        raise ProtocolError("a filtered cancel needs subscriptions, and one mask for each range")
    starts = range(masks_start, len(header), width)
    # A range's mask says which of the named subscriptions' filters it matched.
    masks = tuple(int.from_bytes(header[start : start + width], "little") for start in starts)
    return command._replace(ready=True, names=tuple(names), masks=masks)


def _ranges(encoded: bytes) -> tuple[tuple[int, int], ...]:
    ranges = tuple(layout.RANGE_STRUCT.iter_unpack(encoded))
    for start, stop in ranges:
        if start >= stop or stop > OFFSET_MAX:
            raise InvalidArgument(f"a range is empty or too high: {start} to {stop}")
    return ranges


def _read_set_cursor(header: bytes) -> SetCursor:
    by, (queue, partition, gone, offset), (name,), end = _where(header, layout.CURSOR_STRUCT, 1)
    check_end(header, end)
    if gone > 1 or offset > OFFSET_MAX:
        raise InvalidArgument(f"a cursor must be deleted or set to at most {OFFSET_MAX}")
    name = check_subscription_name(name)
    return SetCursor(by, QueueId(queue), PartitionNumber(partition), name, None if gone else offset)


def _on_one(kind: Callable[[CommandSender, QueueId, PartitionNumber, str], Command]) -> Callable[[bytes], Command]:
    def read(header: bytes) -> Command:
        by, (queue, partition), (name,), end = _where(header, layout.WHERE_STRUCT, 1)
        check_end(header, end)
        return kind(by, QueueId(queue), PartitionNumber(partition), name)

    return read


def _read_renew(header: bytes) -> core.RenewSubscription:
    _, _, queue = unpacked(layout.RENEW_STRUCT, header)
    (_, name), end = read_names(header, layout.RENEW_STRUCT.size, 1)
    check_end(header, end)
    return core.RenewSubscription(QueueId(queue), name)


def _read_redrive(header: bytes) -> core.Redrive:
    by, (queue, partition, flags, limit), (name, reason), end = _where(header, layout.REDRIVE_STRUCT, 2)
    count, odd = divmod(len(header) - end, layout.RANGE_STRUCT.size)
    if odd or count > MAX_ACK_RANGES or flags > 1:
        raise ProtocolError(f"a redrive has {len(header) - end} bytes of ranges, or unknown flags")
    ranges = _ranges(header[end:])
    return core.Redrive(by, QueueId(queue), PartitionNumber(partition), name, reason, ranges, limit, bool(flags))


def _read_tick(header: bytes) -> core.Tick:
    exactly(layout.SHORT_STRUCT, header)
    return core.Tick()


def _read_open_session(header: bytes) -> core.OpenSession:
    exactly(layout.SHORT_STRUCT, header)
    return core.OpenSession()


def _read_configure(header: bytes) -> core.Configure:
    _, _, sealed, queue, partition, version = unpacked(layout.CONFIGURE_STRUCT, header)
    if sealed > 1:
        raise ProtocolError(f"the sealed flag must be 0 or 1, not {sealed}")
    try:
        values = msgspec.json.decode(header[layout.CONFIGURE_STRUCT.size :], type=_ConfigMap)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise ProtocolError(f"a configuration is not a flat JSON object: {error}") from error
    config = shared_config(values)
    if partition >= config.partitions:
        raise InvalidArgument(f"queue {queue} has {config.partitions} partitions, there is no partition {partition}")
    return core.Configure(QueueId(queue), PartitionNumber(partition), version, config, bool(sealed))


class _Settings(NamedTuple):
    """The settings of a subscription with a filter or a policy in an ADD_PARTITION."""

    expires_us: int
    text: str
    revision: Annotated[int, msgspec.Meta(ge=0, le=OFFSET_MAX)] = 0
    former_filters: tuple[Annotated[int, msgspec.Meta(ge=0, lt=1 << 32)], ...] = ()
    policy: tuple[Annotated[int, msgspec.Meta(ge=1, le=OFFSET_MAX)], str] = NO_POLICY


def _read_add_partition(header: bytes) -> core.Configure:
    size = layout.CONFIGURE_STRUCT.size
    try:
        config, settings = msgspec.json.decode(header[size:], type=tuple[msgspec.Raw, dict[str, int | _Settings]])
    except (ValueError, RecursionError) as error:
        raise ProtocolError(f"malformed ADD_PARTITION: {error}") from error
    specs = tuple(starmap(_spec, settings.items()))
    if not all(0 <= spec.expires_us <= DELAY_US_MAX for spec in specs):
        raise ProtocolError("ADD_PARTITION needs subscriptions with valid expiry times")
    command = _read_configure(header[:size] + bytes(config))
    return command._replace(subscriptions=specs)


def _spec(name: str, settings: int | _Settings) -> SubscriptionSpec:
    if isinstance(settings, int):
        return SubscriptionSpec(name, settings)
    policy = SubscriptionPolicy(*settings.policy)
    check_policy_text(policy.text)
    if settings.text or settings.revision or not policy.revision:
        read_filter_text(settings.text)
        if settings.expires_us:
            raise ProtocolError("ADD_PARTITION has a subscription with both a filter and an expiry")
    return SubscriptionSpec(
        name, settings.expires_us, settings.text, settings.revision, settings.former_filters, policy
    )


def _read_restart_partition(header: bytes) -> RestartPartition:
    _, _, generation = unpacked(layout.RESTART_STRUCT, header)
    if not 1 <= generation <= MAX_GENERATION:
        raise ProtocolError(f"a generation is 1 to {MAX_GENERATION}, not {generation}")
    # `generation` counts how often the group was restarted empty.
    return RestartPartition(generation, _read_add_partition(header[layout.RESTART_STRUCT.size :]))


def _read_open_at_floor(header: bytes) -> core.Configure | RestartPartition:
    floor, opening = split_at_floor(header)
    command = decode(opening)
    if isinstance(command, RestartPartition):
        return command._replace(partition=command.partition._replace(floor=floor))
    assert isinstance(command, core.Configure)
    return command._replace(floor=floor)


def _read_drop(header: bytes) -> core.Drop:
    _, _, how, queue, partition = exactly(layout.DROP_STRUCT, header)
    return core.Drop(QueueId(queue), PartitionNumber(partition), bool(how & 1), bool(how & 2))


def _read_attach(header: bytes) -> core.Attach:
    _, _, attachment, session, last = exactly(layout.ATTACH_STRUCT, header)
    return core.Attach(SessionId(session), attachment, last)


def _read_release(header: bytes) -> core.Release:
    _, _, goodbye, attachment, session = exactly(layout.RELEASE_STRUCT, header)
    # A RELEASE follows a disconnect, and `goodbye` means a clean close.
    return core.Release(SessionId(session), attachment, bool(goodbye))


def _read_open_producer(header: bytes) -> core.OpenProducer:
    if header[0] == layout.OPEN_PRODUCER_AT:
        fields = exactly(layout.OPEN_PRODUCER_AT_STRUCT, header)
    else:
        fields = (*exactly(layout.OPEN_PRODUCER_STRUCT, header), 0)
    _, _, queue, partition, epoch, producer, opener, min_sequence = fields
    if min_sequence >> 62:
        raise InvalidArgument(f"min_sequence must be below 2**62, not {min_sequence}")
    if not producer or not opener:
        raise InvalidArgument("producer and opener must not be 0; use random ids")
    return core.OpenProducer(
        QueueId(queue), PartitionNumber(partition), ProducerId(producer), epoch, opener, min_sequence
    )


def _read_open_as(header: bytes) -> core.OpenSession | core.OpenProducer:
    tenant, opening = split_open_as(header)  # The requesting user, and the wrapped command.
    command = decode(opening)
    assert isinstance(command, (core.OpenSession, core.OpenProducer))
    return command._replace(tenant=tenant)


def _read_forward(header: bytes) -> Forward:
    _, _, count, queue, partition, to_queue, to_partition, sequence = unpacked(layout.FORWARD_STRUCT, header)
    (_, name), end = read_names(header, layout.FORWARD_STRUCT.size, 1)
    if len(header) - end != count * layout.RANGE_STRUCT.size or count > MAX_ACK_RANGES:
        raise ProtocolError(f"a FORWARD claims {count} ranges in {len(header)} bytes")
    # This identifies the batch of dead letters that is forwarded next.
    shipment = DeadLetterShipment(QueueId(to_queue), PartitionNumber(to_partition), sequence)
    return Forward(QueueId(queue), PartitionNumber(partition), name, shipment, _ranges(header[end:]))


_READERS: Final[dict[int, Callable[[bytes], Command]]] = {
    layout.TICK: _read_tick,
    layout.CONFIGURE: _read_configure,
    layout.ADD_PARTITION: _read_add_partition,
    layout.RESTART_PARTITION: _read_restart_partition,
    layout.OPEN_AT_FLOOR: _read_open_at_floor,
    layout.JUMP: read_jump,
    layout.DROP: _read_drop,
    layout.SUBSCRIBE: _read_subscribe,
    layout.SUBSCRIBE_FILTERED: _read_subscribe,
    layout.SUBSCRIBE_STORED: _read_subscribe,
    layout.MATCH_STORED: read_match_stored,
    layout.UNSUBSCRIBE: _on_one(core.Unsubscribe),
    layout.EXPIRE_SUBSCRIPTION: _on_one(partial(core.Unsubscribe, has_expired=True)),
    layout.RENEW_SUBSCRIPTION: _read_renew,
    layout.OPEN_SESSION: _read_open_session,
    layout.ATTACH: _read_attach,
    layout.RELEASE: _read_release,
    layout.OPEN_PRODUCER: _read_open_producer,
    layout.OPEN_PRODUCER_AT: _read_open_producer,
    layout.OPEN_AS: _read_open_as,
    layout.DELIVER: _read_deliver,
    layout.ACK: _read_ack,
    layout.NACK: _read_nack,
    layout.EXTEND: _read_extend,
    layout.START: _read_start,
    layout.PURGE: _on_one(core.Purge),
    layout.REDRIVE: _read_redrive,
    layout.PURGE_DEAD: _on_one(core.PurgeDead),
    layout.CANCEL: _read_cancel,
    layout.CANCEL_READY: _read_cancel,
    layout.CANCEL_FILTERED: _read_cancel_filtered,
    layout.SET_CURSOR: _read_set_cursor,
    layout.RELEASE_HISTORY: read_release_history,
    layout.RELEASE_PAST: read_release_history,
    layout.CLEAN_UP: read_clean_up,
    layout.DISCARD_LOST: read_discard_lost,
    layout.REMOVE_MESSAGES: retention_commands.read_remove_messages,
    layout.NOTE_DELETED_KEY: retention_commands.read_note_deleted_key,
    layout.FORGET_KEYS: retention_commands.read_forget_keys,
    layout.SET_ERASURE: retention_commands.read_set_erasure,
    layout.EXPIRE: read_expire,
    layout.AGE_OUT: read_age_out,
    layout.DISCARD_UNASKED: read_discard_unasked,
    layout.LEASE: lease_commands.read_take,
    layout.SETTLE_LEASES: lease_commands.read_settle,
    layout.COMMIT: _read_commit,
    layout.FORWARD: _read_forward,
    layout.CLAIM: read_claim,
    layout.SWEEP: read_sweep,
    layout.MOVE: read_move,
    layout.OPEN_GUEST: read_open_guest,
    layout.SET_HOLD: read_set_hold,
    layout.SET_MISSING_TARGET: read_missing_target,
    layout.SET_FILTER: read_set_filter,
    layout.SET_POLICY: read_set_policy,
    layout.SUBSCRIBE_WITH_POLICY: _read_subscribe_with_policy,
    layout.WAKE: read_wake,
    layout.SKIP: read_skip,
    layout.ANNOUNCE_DEATH: read_announce_death,
    layout.REPORT_DEATHS: read_report_deaths,
    layout.REDELIVER: read_redeliver,
    layout.SEEK: read_seek,
    layout.ORDER_SEEK: read_order_seek,
    layout.SET_LEAD: read_set_lead,
    layout.ACTIVATE_LEVEL: read_activate_level,
}

_SHAPES: Final[dict[int, Callable[[bytes], object]]] = {
    layout.DELIVER: _deliver_shape,
    layout.ACK: lambda header: _items_shape(header, 0),
    layout.START: lambda header: _items_shape(header, 0),
    layout.NACK: lambda header: _items_shape(header, layout.NACK_STRUCT.size),
    layout.EXTEND: lambda header: _items_shape(header, layout.EXTEND_STRUCT.size),
}


def decode(header: bytes) -> Command:
    """Decode any header except PUBLISH. Raises: ProtocolError, UnsupportedVersion, InvalidArgument."""
    reader = _READERS.get(_kind(header))
    if reader is None:
        raise ProtocolError(f"a command of unknown kind {header[0]}; upgrade raftq")
    return reader(header)


def check(header: bytes) -> Command | None:
    """Validate a header before it enters the log; return the command if that required decoding it.

    Raises: ProtocolError, UnsupportedVersion, InvalidArgument.
    """
    shape = _SHAPES.get(_kind(header))
    if shape is None:
        return decode(header)
    shape(header)
    return None


def _kind(header: bytes) -> int:
    if len(header) < 2:
        raise ProtocolError("a command has at least a kind and a version")
    if header[1] != FORMAT_VERSION:
        raise UnsupportedVersion(f"command format {header[1]} is not known, only {FORMAT_VERSION}; upgrade raftq")
    return header[0]
