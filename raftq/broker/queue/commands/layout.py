"""The byte layout of every command header of the queue state machine, as the Raft log stores it.

All little-endian. Every header begins with its kind and the format version. That of PUBLISH is
`raftq.base.batch.Stamp`; only PUBLISH and MOVE have a body. `raftq.broker.queue` says what each command does.
Session commands start with:

    0      1         2        4         8          16           20         24       32
    +------+---------+--------+---------+----------+------------+----------+--------+--------+
    | kind | version | names  | count   | session  | attachment | reserved | number | wanted |
    | u8   | u8      | u16    | u32     | u64      | u32        | u32      | u64    | u64    |
    +------+---------+--------+---------+----------+------------+----------+--------+--------+

    ACK, START   | count items | names
    COMMIT       | count items | names | the stamps of the publishes that follow it in its entry
    NACK         | delay i64 | flags u8 (1 counts, 2 reject) | zero | reason length u16 | items | names | reason
    EXTEND       | visibility i64 | items | names
      an item:   queue u32 | partition u32 | name u32 | delivery u64 | start u64 | stop u64
    SUBSCRIBE    | queue u32 | partition u32 | from u8 (0 earliest, 1 latest, 2 offset) | offset u64
                 | expires after i64 | names
    SUBSCRIBE_FILTERED  as SUBSCRIBE | the filter's canonical text
    SUBSCRIBE_STORED  as SUBSCRIBE | counted to u64 | messages u64 | bytes u64 | the filter's canonical text
    UNSUBSCRIBE, EXPIRE_SUBSCRIPTION, PURGE, PURGE_DEAD  | queue u32 | partition u32 | names
    REDRIVE      | queue u32 | partition u32 | flags u8 (1 dry run) | limit u32 | names | ranges
      the first name is the subscription, the second, if any, the reason; a range: start u64 | stop u64
    CANCEL, CANCEL_READY  | queue u32 | partition u32 | count ranges
    CANCEL_FILTERED  as CANCEL | names | count masks
      a mask:    one bit for each name, rounded up to bytes; it is clear if that subscription filtered the range
    SET_CURSOR   | queue u32 | partition u32 | gone u8 | offset u64 | names

    DELIVER      kind, version, names u16, count u32 | requests | partitions u32... | names
      a request: session u64 | attachment u32 | name u32 | number u64 | wanted u64 | queue u32
                 | messages u32 | bytes u64 | visibility i64 | partitions u16 | flags u16 (1 prefetch)

`names` are strings, each prefixed by a one-byte length. Items refer to them by number from 1, and 0 is
"default". Commands without the session prefix:

    TICK           kind, version, six zeros        OPEN_SESSION  the same
    CONFIGURE      kind, version, sealed u8, zero | queue u32 | partition u32 | config version u64 | map
      the map is one flat JSON object: configurations are rare, and JSON is easy to inspect
    ADD_PARTITION  as CONFIGURE, with the JSON array [map, {subscription: expires after}]
      a filtered subscription has [0, canonical text] in place of its expiry,
      and once its filter has changed [0, canonical text, revision, hashes of former filters]
    RESTART_PARTITION  kind, version, two zeros | generation u32 | an ADD_PARTITION
    JUMP           kind, version, six zeros | floor u64
    OPEN_AT_FLOOR  the same | a CONFIGURE, ADD_PARTITION or RESTART_PARTITION
    DROP           kind, version, flags u8 (1 force, 2 forward), zero | queue u32 | partition u32
    ATTACH         kind, version, two zeros | attachment u32 | session u64 | last delivery seen u64
    RELEASE        kind, version, goodbye u8, zero | attachment u32 | session u64
    OPEN_PRODUCER  kind, version, two zeros | queue u32 | partition u32 | epoch u32 | producer u64 | opener u64
    OPEN_PRODUCER_AT  the same | min sequence u64
    OPEN_AS        kind, version, count u16 | user u32 | quota u64 | count deleted users u32
                   | an OPEN_SESSION, OPEN_PRODUCER or OPEN_PRODUCER_AT
    ACTIVATE_LEVEL kind, version, two zeros | feature level u32
    SET_LEAD       kind, version, six zeros | log time i64 | wall time i64
    CLAIM          kind, version, two zeros | owner u32 | queue u32 | partition u32 | producer u64
      with queue 0, the last field is a session
    LEASE          kind, version, two zeros | queue u32 | messages u32 | visibility i64 (-1 the queue's)
                   | request id (16 bytes) | key (16 bytes) | subscription (a name)
    SETTLE_LEASES  kind, version, count u16 | queue u32 | subscription (a name) | changes
      a change:    partition u32 | delivery u64 | offset u64 | visibility i64 (-1 ack, -2 purge)
    SET_HOLD       kind, version, removes u8, zero | queue u32 | partition u32 | offset u64
                   | hold (a name) | target (a name)
    SET_MISSING_TARGET  kind, version, two zeros | queue u32 | partition u32 | queue name (may be empty)
    SWEEP          kind, version, action u8, phase u8 | queue u32 | partition u32 | request u64
                   | subscription (a name) | reason (a name) | ranges
    MOVE           kind, version, action u8, external u8 | queue u32 | partition u32 | move u64 | origin u64
                   | stream u64 | position u64 | shift i64 | destination (UTF-8); with STATE, a body
    OPEN_GUEST     kind, version, two zeros | queue u32 | partition u32 | origin u64 | session u64
                   | attachment u32 | owner u32
    RENEW_SUBSCRIPTION  kind, version, two zeros | queue u32 | subscription (a name)
    EXPIRE         kind, version, two zeros | count u32 | bounds
      a bound:     queue u32 | partition u32 | offset u64
    AGE_OUT, DISCARD_UNASKED  as EXPIRE
    CLEAN_UP       kind, version | bounds u16 | count u32 | count x (first queue u32 | last queue u32) | bounds
    DISCARD_LOST   kind, version, two zeros | count u32 | count x (queue u32 | partition u32 | start u64 | stop u64)
    REMOVE_MESSAGES  kind, version, reason u8 (0 superseded, 1 key_deleted), zero | count u32 | queue u32
                   | partition u32 | arrival u32 | keep_last u32 | examined from u64 | examined to u64
                   | count ranges
    FORGET_KEYS    kind, version, two zeros | count u32 | queue u32 | partition u32 | arrival u32
                   | count x (key hash u64 | version u64)
    NOTE_DELETED_KEY  kind, version, two zeros | queue u32 | partition u32 | arrival u32 | before u64
                   | key hash u64 | key digest (16 bytes)
    SET_ERASURE    kind, version, six zeros | period in microseconds u64
    SET_FILTER     kind, version, checks limits u8, count u8 | queue u32 | partition u32 | expected start u64
                   | expected revision u64 | expected filter's hash u32 | revision u64
                   | count hashes of former filters u32 | subscription (a name) | the filter's canonical text
    SET_POLICY     kind, version, two zeros | queue u32 | partition u32 | expected start u64 | expected policy
                   | policy | subscription (a name); a policy is revision u64 | length u16 | canonical text
    SUBSCRIBE_WITH_POLICY  kind, version, six zeros | policy | a command that subscribes, without a session
    MATCH_STORED   kind, version, wanted u16, foreign u16, two zeros | queue u32 | partition u32 | start u64
                   | stop u64 | subscription (a name) | wanted ranges | foreign ranges | the filter's canonical text
    WAKE           kind, version, count u16 | queue u32 | partition u32 | delivery count u64
                   | subscription (a name) | count ranges
    SEEK           kind, version, two zeros | queue u32 | partition u32 | revision u64 | expected start u64
                   | target u64 | subscription (a name)
                   last, if a filter's matches were counted: counted to u64 | messages u64 | bytes u64
    ORDER_SEEK     kind, version, count u16 | queue u32 | partition u32 | revision u64 | expected start u64
                   | request u64 | repeated u64 | skipped u64 | dead u64 | subscription (a name)
                   | count x (partition u32 | target u64)
    SKIP, REDELIVER  kind, version, count u16 | queue u32 | partition u32 | request u64 | end u64 | filter's hash u32
                   | subscription (a name) | count x (offset u64 | flags u8 (1 unwanted, 2 was filtered))
    ANNOUNCE_DEATH  kind, version, two zeros | queue u32 | partition u32 | offset u64
    REPORT_DEATHS  kind, version, count u16 | queue u32 | partition u32 | source queue u32 | start u64 | stop u64
                   | count x (offset u64 | died at u64 | is reported u8)
    FORWARD        kind, version, two zeros | count u32 | queue u32 | partition u32 | to queue u32
                   | to partition u32 | sequence u64 | subscription (a name) | count ranges

The command that remains in the log as the summary of the entries that it truncates:

    RELEASE_HISTORY  kind, version, names u16, count u32 | after u64 | hash chain there (16 bytes)
                     | through u64 | hash chain there (16 bytes) | ranges | outcomes | names
      a range:       queue u32 | partition u32 | before u64 | offset u64 | outcomes u32
      an outcome:    subscription (a name) u32 | outcome (a name) u32 | messages u64
      the outcomes are those of the first range, then those of the second, and so on
    RELEASE_PAST     the same, and each range ends with | passed u64 | arrival u32
                     last, unless all are 0: audit_from u64 for each range

The functions here pack and unpack the parts of these headers. Packing raises InvalidArgument for a value that does not
fit, and unpacking raises ProtocolError for a truncated header. The start of a session command is a `CommandSender`, by
which a retry is recognized (`state.sessions`). The `peek_...` functions read a few fields of a command that is already
validated, where a full decode of every ack or nack would cost the leader too much.
"""

from collections.abc import Iterable, Sequence
from struct import Struct
from struct import error as StructError  # noqa: N812 - it is a class, only named like a module.
from typing import Any, Final, NamedTuple

from raftq.base import levels
from raftq.base.ids import QueueId, SessionId
from raftq.base.limits import FORMAT_VERSION
from raftq.broker.queue.config import DEFAULT_SUBSCRIPTION
from raftq.errors import InvalidArgument, ProtocolError
from raftq.log.machine import Buffer

TICK: Final = 2
CONFIGURE: Final = 3
DROP: Final = 4
SUBSCRIBE: Final = 5
UNSUBSCRIBE: Final = 6
OPEN_SESSION: Final = 7
ATTACH: Final = 8
RELEASE: Final = 9
OPEN_PRODUCER: Final = 10
DELIVER: Final = 11
ACK: Final = 12
NACK: Final = 13
EXTEND: Final = 14
PURGE: Final = 15
REDRIVE: Final = 16
PURGE_DEAD: Final = 17
RELEASE_HISTORY: Final = 18
EXPIRE: Final = 19
CANCEL: Final = 21
SET_CURSOR: Final = 22
COMMIT: Final = 20
FORWARD: Final = 23
ACTIVATE_LEVEL: Final = 24
START: Final = 27
OPEN_PRODUCER_AT: Final = 26
LEASE: Final = 28
SETTLE_LEASES: Final = 29
ADD_PARTITION: Final = 40
CLAIM: Final = 31
SET_HOLD: Final = 47
SET_LEAD: Final = 45
SET_MISSING_TARGET: Final = 48
RESTART_PARTITION: Final = 50
SWEEP: Final = 55
OPEN_AS: Final = 60
MOVE: Final = 61
OPEN_GUEST: Final = 62
RENEW_SUBSCRIPTION: Final = 63
EXPIRE_SUBSCRIPTION: Final = 64
RELEASE_PAST: Final = 65
CLEAN_UP: Final = 66
DISCARD_LOST: Final = 67
CANCEL_READY: Final = 68
REMOVE_MESSAGES: Final = 69
FORGET_KEYS: Final = 70
SET_ERASURE: Final = 71
SUBSCRIBE_FILTERED: Final = 72
CANCEL_FILTERED: Final = 73
SET_FILTER: Final = 74
WAKE: Final = 75
AGE_OUT: Final = 76
DISCARD_UNASKED: Final = 77
SEEK: Final = 78
ORDER_SEEK: Final = 79
SET_POLICY: Final = 86
SUBSCRIBE_WITH_POLICY: Final = 87
SUBSCRIBE_STORED: Final = 88
MATCH_STORED: Final = 89
SKIP: Final = 92
REDELIVER: Final = 93
JUMP: Final = 94
OPEN_AT_FLOOR: Final = 95
ANNOUNCE_DEATH: Final = 96
REPORT_DEATHS: Final = 97
NOTE_DELETED_KEY: Final = 104

NEEDS: Final[dict[int, levels.Rule]] = {
    CLAIM: levels.USERS,
    OPEN_PRODUCER_AT: levels.MINIMUM_SEQUENCES,
    START: levels.PREFETCH,
    LEASE: levels.LEASES,
    SETTLE_LEASES: levels.LEASES,
    ADD_PARTITION: levels.GROWTH,
    SET_HOLD: levels.MIRROR_HOLDS,
    SET_LEAD: levels.CLOCK_LEADS,
    SET_MISSING_TARGET: levels.MISSING_TARGETS,
    OPEN_AS: levels.TENANTS,
    RESTART_PARTITION: levels.ABANDONED_GROUPS,
    SWEEP: levels.SWEEPS,
    MOVE: levels.PARTITION_MOVES,
    OPEN_GUEST: levels.PARTITION_MOVES,
    RENEW_SUBSCRIPTION: levels.QUEUE_WIDE_SUBSCRIPTIONS,
    EXPIRE_SUBSCRIPTION: levels.QUEUE_WIDE_SUBSCRIPTIONS,
    RELEASE_PAST: levels.KEPT_FILES,
    CLEAN_UP: levels.CLEANUP,
    DISCARD_LOST: levels.KEPT_FILES,
    CANCEL_READY: levels.READY_CANCELS,
    REMOVE_MESSAGES: levels.REMOVAL,
    FORGET_KEYS: levels.REMOVAL,
    SET_ERASURE: levels.ERASURE,
    SUBSCRIBE_FILTERED: levels.FILTERS,
    CANCEL_FILTERED: levels.FILTERS,
    SET_FILTER: levels.FILTER_CHANGES,
    WAKE: levels.WAKES,
    AGE_OUT: levels.SPARED_BACKLOGS,
    DISCARD_UNASKED: levels.SPARED_BACKLOGS,
    SEEK: levels.SEEKS,
    ORDER_SEEK: levels.SEEKS,
    SET_POLICY: levels.SUBSCRIPTION_POLICIES,
    SUBSCRIBE_WITH_POLICY: levels.SUBSCRIPTION_POLICIES,
    SUBSCRIBE_STORED: levels.FILTERED_STARTS,
    MATCH_STORED: levels.FILTERED_STARTS,
    SKIP: levels.CHOSEN_MESSAGES,
    REDELIVER: levels.CHOSEN_MESSAGES,
    JUMP: levels.JUMPS,
    OPEN_AT_FLOOR: levels.JUMPS,
    NOTE_DELETED_KEY: levels.HELD_CHANGES,
    ANNOUNCE_DEATH: levels.DEATH_REPORTS,
    REPORT_DEATHS: levels.DEATH_REPORTS,
}
"""The feature, and so the feature level, that a kind of command needs, if not `levels.BASE`."""

SHORT_STRUCT: Final = Struct("<BB6x")
ACTIVATE_LEVEL_STRUCT: Final = Struct("<BB2xI")
SET_LEAD_STRUCT: Final = Struct("<BB6xqq")
BY_STRUCT: Final = Struct("<BBHIQI4xQQ")
ITEM_STRUCT: Final = Struct("<IIIQQQ")
NACK_STRUCT: Final = Struct("<qBxH")
EXTEND_STRUCT: Final = Struct("<q")
SUBSCRIBE_STRUCT: Final = Struct("<IIBQq")
CURSOR_STRUCT: Final = Struct("<IIBQ")
WHERE_STRUCT: Final = Struct("<II")
REDRIVE_STRUCT: Final = Struct("<IIBI")
RANGE_STRUCT: Final = Struct("<QQ")
DELIVER_STRUCT: Final = Struct("<BBHI")
TAKER_STRUCT: Final = Struct("<QIIQQIIQqHH")
CONFIGURE_STRUCT: Final = Struct("<BBBxIIQ")
RESTART_STRUCT: Final = Struct("<BB2xI")
FLOOR_STRUCT: Final = Struct("<BB6xQ")
DROP_STRUCT: Final = Struct("<BBBxII")
ATTACH_STRUCT: Final = Struct("<BB2xIQQ")
CLEAN_UP_STRUCT: Final = Struct("<BBHI")
DISCARD_LOST_STRUCT: Final = Struct("<BB2xI")
LOST_RANGE_STRUCT: Final = Struct("<IIQQ")
QUEUES_STRUCT: Final = Struct("<II")
RELEASE_STRUCT: Final = Struct("<BBBxIQ")
OPEN_PRODUCER_STRUCT: Final = Struct("<BB2xIIIQQ")
OPEN_PRODUCER_AT_STRUCT: Final = Struct("<BB2xIIIQQQ")
OPEN_AS_STRUCT: Final = Struct("<BBHIQ")
RELEASE_HISTORY_STRUCT: Final = Struct("<BBHIQ16sQ16s")
RELEASED_STRUCT: Final = Struct("<IIQQI")
PASSED_STRUCT: Final = Struct("<IIQQIQI")
AUDIT_FROM_STRUCT: Final = Struct("<Q")
OUTCOME_STRUCT: Final = Struct("<IIQ")
EXPIRE_STRUCT: Final = Struct("<BB2xI")
LEASE_STRUCT: Final = Struct("<BB2xIIq16s16s")
LEASES_STRUCT: Final = Struct("<BBHI")
LEASE_CHANGE_STRUCT: Final = Struct("<IQQq")
BOUND_STRUCT: Final = Struct("<IIQ")
FORWARD_STRUCT: Final = Struct("<BB2xIIIIIQ")
TARGET_STRUCT: Final = Struct("<BB2xII")
SWEEP_STRUCT: Final = Struct("<BBBBIIQ")
MOVE_STRUCT: Final = Struct("<BBBBIIQQQQq")
OPEN_GUEST_STRUCT: Final = Struct("<BB2xIIQQII")
RENEW_STRUCT: Final = Struct("<BB2xI")
HOLD_STRUCT: Final = Struct("<BBBxIIQ")
CLAIM_STRUCT: Final = Struct("<BB2xIIIQ")
REMOVE_MESSAGES_STRUCT: Final = Struct("<BBBxIIIIIQQ")
FORGET_KEYS_STRUCT: Final = Struct("<BB2xIIII")
DELETED_KEY_STRUCT: Final = Struct("<BB2xIIIQQ16s")
KEY_VERSION_STRUCT: Final = Struct("<QQ")
SET_ERASURE_STRUCT: Final = Struct("<BB6xQ")
SEEK_STRUCT: Final = Struct("<BB2xIIQQQ")
ORDER_SEEK_STRUCT: Final = Struct("<BBHIIQQQQQQ")
SEEK_TARGET_STRUCT: Final = Struct("<IQ")
WAKE_STRUCT: Final = Struct("<BBHIIQ")
SET_FILTER_STRUCT: Final = Struct("<BBBBIIQQIQ")
SET_POLICY_STRUCT: Final = Struct("<BB2xIIQ")
POLICY_STRUCT: Final = Struct("<QH")
MATCH_COUNT_STRUCT: Final = Struct("<QQQ")
MATCH_STORED_STRUCT: Final = Struct("<BBHH2xIIQQ")
CHOSEN_STRUCT: Final = Struct("<BBHIIQQI")
CHOSEN_ROW_STRUCT: Final = Struct("<QB")
ANNOUNCE_STRUCT: Final = Struct("<BB2xIIQ")
REPORT_STRUCT: Final = Struct("<BBHIIIQQ")
REPORT_ROW_STRUCT: Final = Struct("<QQB")

OFFSET_MAX: Final = 1 << 62
"""Higher offsets are invalid. No partition reaches it, and sums of offsets stay within 64 bits."""

_ACKING: Final = frozenset((ACK, COMMIT))
_ITEMS_MAX: Final = 64


def packed(fields: Struct, *values: int | bytes) -> bytes:
    try:
        found: bytes = fields.pack(*values)
    except StructError as error:
        raise _does_not_fit(error) from error
    return found


def _does_not_fit(error: StructError) -> InvalidArgument:
    return InvalidArgument(f"a number does not fit its field in a command: {error}")


class NameTable:
    """The string table of one command, in order of first use. Its other fields refer to a string by number."""

    __slots__ = ("_numbers", "_parts")

    def __init__(self) -> None:
        self._numbers = {DEFAULT_SUBSCRIPTION: 0}
        self._parts: list[bytes] = []

    def number(self, name: str) -> int:
        known = self._numbers.get(name)
        return self.add(name) if known is None else known

    def add(self, name: str) -> int:
        encoded = name.encode()
        if len(encoded) > 255:
            raise InvalidArgument(f"a name has at most 255 bytes, {name[:40]!r}... has more")
        self._parts += (bytes((len(encoded),)), encoded)
        number = self._numbers[name] = len(self)
        return number

    def __len__(self) -> int:
        return len(self._parts) // 2

    def encoded(self) -> bytes:
        return b"".join(self._parts)


def packed_names(*texts: str) -> bytes:
    """Pack each text with its length, even one that is repeated or is the default subscription."""
    names = NameTable()
    for text in texts:
        names.add(text)
    return names.encoded()


def packed_ranges(ranges: Iterable[Sequence[int]]) -> bytes:
    return b"".join([packed(RANGE_STRUCT, start, stop) for start, stop in ranges])


def packed_items(fields: Struct, names: NameTable, items: Iterable[tuple[int, int, str, int, int, int]]) -> list[bytes]:
    """Pack the ranges of an ack or nack. There may be one per message, so this avoids a call of `packed` for each."""
    pack, number, last_name, rows = fields.pack, 0, DEFAULT_SUBSCRIPTION, []
    try:
        for queue, partition, name, delivery, start, stop in items:
            if name != last_name:
                last_name, number = name, names.number(name)
            rows.append(pack(queue, partition, number, delivery, start, stop))
    except StructError as error:
        raise _does_not_fit(error) from error
    return rows


def unpacked(fields: Struct, header: bytes, position: int = 0) -> tuple[Any, ...]:
    try:
        return fields.unpack_from(header, position)
    except StructError as error:
        raise ProtocolError(f"a command of {len(header)} bytes is cut short") from error


def exactly(fields: Struct, header: bytes) -> tuple[int, ...]:
    if len(header) != fields.size:
        raise ProtocolError(f"a command has {len(header)} bytes instead of {fields.size}")
    return fields.unpack(header)


def read_names(header: bytes, position: int, count: int) -> tuple[list[str], int]:
    """Read `count` names at `position`; return them after the default name, with their end position."""
    names = [DEFAULT_SUBSCRIPTION]
    for _ in range(count):
        if position >= len(header):
            raise ProtocolError("a command has fewer names than it declares")
        end = position + 1 + header[position]
        if end > len(header):
            raise ProtocolError("a name in a command is cut short")
        try:
            names.append(header[position + 1 : end].decode())
        except UnicodeDecodeError as error:
            raise ProtocolError("a name in a command is not UTF-8") from error
        position = end
    return names, position


def check_end(header: bytes, position: int) -> None:
    if position != len(header):
        raise ProtocolError(f"a command has {len(header) - position} trailing bytes")


class CommandSender(NamedTuple):
    """The session that sent a command, and the command's number in it."""

    session: SessionId
    attachment: int
    """The number of the client's connection. A reconnect raises it, and fences the old connection."""
    number: int
    wanted: int
    """The lowest number whose reply is still wanted. Invariant: wanted <= number."""


NO_SESSION: Final = SessionId(0)
"""Marks an operator's command that is not deduplicated. A receive always has a session."""
SESSIONLESS: Final = CommandSender(NO_SESSION, 0, 0, 0)
"""The sender of administrative commands, which are idempotent and need no session."""


def session_prefix(kind: int, by: CommandSender, names: int, count: int = 0) -> bytes:
    """The start of a session command's header."""
    return packed(BY_STRUCT, kind, FORMAT_VERSION, names, count, *by)


def encode_named(kind: int, by: CommandSender, body: bytes, *texts: str) -> bytes:
    """A session command that has fixed fields, and then names."""
    return session_prefix(kind, by, len(texts)) + body + packed_names(*texts)


def peek_acked_queues(commands: Iterable[tuple[bytes, Buffer]]) -> dict[QueueId, int]:
    """The number of messages that the commands acknowledge, by queue.

    Only the first ranges of each command are counted.
    """
    acked: dict[QueueId, int] = {}
    begin = BY_STRUCT.size
    for header in [header for header, _ in commands if header[0] in _ACKING]:
        count = min(BY_STRUCT.unpack_from(header)[3], _ITEMS_MAX)
        items = header[begin : begin + count * ITEM_STRUCT.size]
        for queue, _, _, _, start, stop in ITEM_STRUCT.iter_unpack(items):
            acked[queue] = acked.get(queue, 0) + stop - start
    return acked


def peek_sender(header: bytes) -> CommandSender:
    """The session and number of a session command."""
    session, attachment, number, wanted = BY_STRUCT.unpack_from(header)[4:]
    return CommandSender(SessionId(session), attachment, number, wanted)


def peek_nacked_messages(header: bytes) -> int:
    """The number of messages in the ranges of a NACK."""
    begin = BY_STRUCT.size + NACK_STRUCT.size
    end = begin + BY_STRUCT.unpack_from(header)[3] * ITEM_STRUCT.size
    items = ITEM_STRUCT.iter_unpack(header[begin:end])
    return sum([max(stop - start, 0) for _, _, _, _, start, stop in items])
