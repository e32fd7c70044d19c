"""Headers read back as they were meant, and whatever strangers write is refused with a type."""

import re
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from queue_world import NOON, CheckedQueue, Client

import raftq.broker.queue
from raftq.base import levels
from raftq.base.batch import PUBLISH, STAMP_BYTES, Stamp, encode_stamp
from raftq.base.limits import MAX_RECEIVE_BYTES, MAX_RECEIVE_MESSAGES, VISIBILITY_US_MAX
from raftq.base.queue_options import SubscriptionPolicy, SubscriptionSpec
from raftq.broker.queue import commands
from raftq.broker.queue.commands import CommandSender, decoding, layout, lease_commands, retention_commands
from raftq.broker.queue.commands.core import (
    ActivateLevel,
    Claim,
    Commit,
    MatchCount,
    SetLead,
    Tenant,
    encode_activate_level,
    encode_claim,
    encode_commit,
    encode_open_as,
    encode_set_lead,
)
from raftq.broker.queue.commands.dead_letter_commands import (
    AnnounceDeath,
    DeadLetterShipment,
    Forward,
    ListedDeath,
    ReportDeaths,
    SetMissingTarget,
    encode_announce_death,
    encode_forward,
    encode_missing_target,
    encode_report_deaths,
)
from raftq.broker.queue.commands.decoding import check, decode
from raftq.broker.queue.commands.move_commands import Move, OpenGuest, encode_move, encode_open_guest
from raftq.broker.queue.commands.offset_commands import (
    Cancel,
    Matches,
    Redeliver,
    SetCursor,
    Skip,
    Wake,
    encode_cancel,
    encode_cancel_filtered,
    encode_redeliver,
    encode_set_cursor,
    encode_skip,
    encode_wake,
)
from raftq.broker.queue.commands.recovery_commands import (
    DiscardLost,
    JumpGroup,
    RestartPartition,
    at_floor,
    encode_discard_lost,
    encode_jump,
    encode_restart_partition,
)
from raftq.broker.queue.commands.retention_commands import (
    AgeOut,
    CleanUp,
    DiscardUnasked,
    Expire,
    OutcomeCount,
    ReleasedRange,
    ReleaseHistory,
    SetHold,
    encode_age_out,
    encode_clean_up,
    encode_discard_unasked,
    encode_expire,
    encode_release_history,
    encode_set_hold,
)
from raftq.broker.queue.commands.subscription_commands import (
    FilterPrecondition,
    MatchStored,
    OrderSeek,
    Seek,
    SetFilter,
    SetPolicy,
    Sweep,
    encode_match_stored,
    encode_order_seek,
    encode_seek,
    encode_set_filter,
    encode_set_policy,
    encode_sweep,
    with_policy,
)
from raftq.broker.queue.config import QueueConfig
from raftq.errors import InvalidArgument, ProtocolError, RaftqError, UnsupportedVersion
from raftq.log.machine import Admitted, ClockLead, Meta, RetentionBound

GOLDEN = Path(__file__).parents[2] / "golden" / "queue"
WHERE = {"queue": 7, "partition": 3, "subscription": "billing"}
BY = (2**40, 2, 9, 4)
ITEMS = [(7, 3, "default", 5, 0, 10), (7, 2, "billing", 6, 2**40, 2**41), (8, 0, "billing", 7, 1, 2)]
TAKERS = [
    commands.DeliverRequest(*BY, 7, "default", 100),
    commands.DeliverRequest(9, 0, 1, 1, 7, "billing", 1, 1_000, 5_000_000, (0, 3)),
    commands.DeliverRequest(10, 1, 2, 1, 8, "billing", 5, 64, 0, (1,)),
]
LEASE = lease_commands.TakeLeases(7, "billing", 10, -1, b"r" * 16, b"k" * 16)
SETTLE_LEASES = lease_commands.SettleLeases(
    7, "default", (lease_commands.LeaseChange(3, 5, 2**40, lease_commands.ACK),)
)
LIMITED = QueueConfig.from_user(
    {"partitions": 4, "max_messages": 100, "visibility_timeout": 1.5, "labels": {"team": "ä"}}
)
OUTCOMES = (
    OutcomeCount("default", "settled", 2**33),
    OutcomeCount("default", "purged", 3),
    OutcomeCount("billing", "settled_before", 2),
)
RELEASE = ReleaseHistory(
    after=2**40,
    chain_after=bytes(range(16)),
    through=2**40 + 9,
    chain=b"\xff" * 16,
    ranges=(
        ReleasedRange(7, 2, 0, 2**41, OUTCOMES),
        ReleasedRange(7, 3, 5, 5, ()),
        ReleasedRange(8, 0, 5, 7, OUTCOMES[2:]),
    ),
)
BOUNDS = (RetentionBound(7, 2, 2**41), RetentionBound(7, 3, 0), RetentionBound(8, 0, 7))
STAMPS = [(7, 3, 2**41, 10), (9, 0, 0, 1)]
SHIPMENT = DeadLetterShipment(9, 1, 2**33)

PAST = RELEASE._replace(ranges=(ReleasedRange(7, 2, 0, 9, OUTCOMES, 2**41, 3),), passes=True)
REMOVAL = retention_commands.RemoveMessages(7, 3, 2, "key_deleted", 4, 2**40, 2**41, ((5, 9), (2**40, 2**41)))
DELETED_KEY = retention_commands.NoteDeletedKey(7, 3, 2, 2**40, 2**63, bytes(range(16)))
NINE = ("default", *"abcdefgh")
POLICY = SubscriptionPolicy(2, '{"paused":true}')
SET_POLICY = SetPolicy(7, 3, "a", 2**40, SubscriptionPolicy(1, '{"backoff_us":5}'), POLICY)
ANNOUNCE = AnnounceDeath(7, 3, 2**40)
REPORT = ReportDeaths(7, 3, 9, 5, 2**41, (ListedDeath(5, 2**50, True), ListedDeath(2**40, 1, False)))
SKIP = Skip(7, 3, "billing", 2**61, (2**40, 5))
REDELIVER = Redeliver(*SKIP, Matches(2**41, 2**31, (5,), (2**40, 5)))
COUNTED = MatchCount(2**40, 6, 600)
MATCH_STORED = MatchStored(7, 3, "a", '{"h":[1]}', 5, 2**40, ((5, 7), (9, 10)), ((7, 8),))
SEEK = Seek(7, 3, "billing", 2, 5, 2**40)
ORDER_SEEK = OrderSeek(7, 0, "billing", 2, 5, 2**61, (9, 8, 1), ((0, 4), (3, 2**40)))
HEADERS = {
    "tick": commands.encode_tick(),
    "configure": commands.encode_configure(7, 3, 2**33, LIMITED),
    "add_partition": commands.core.encode_add_partition(
        7, 3, 2, LIMITED, [SubscriptionSpec("a"), SubscriptionSpec("b", 9)]
    ),
    "restart_partition": encode_restart_partition(
        4, commands.core.encode_add_partition(7, 3, 2, LIMITED, [SubscriptionSpec("a")])
    ),
    "jump": encode_jump(2**52),
    "open_at_floor": at_floor(2**52, commands.encode_configure(7, 3, 2, LIMITED)),
    "drop": commands.encode_drop(7, 3, force=True),
    "subscribe_earliest": commands.encode_subscribe(BY, **WHERE),
    "subscribe_latest": commands.encode_subscribe(BY, **WHERE, start="latest"),
    "subscribe_offset": commands.encode_subscribe(BY, **WHERE, start=2**40),
    "subscribe_expires": commands.encode_subscribe(BY, **WHERE, expires_us=2**40),
    "cancel_filtered": encode_cancel_filtered(BY, queue=7, partition=3, names=NINE, masks={5: 1, 6: 1, 7: 257, 9: 257}),
    "cancel_ready": encode_cancel(BY, queue=7, partition=3, offsets=[5], ready=True),
    "cancel": encode_cancel(BY, queue=7, partition=3, offsets=[5, 2**40, 6]),
    "set_cursor": encode_set_cursor(BY, queue=7, partition=3, cursor="audit", offset=2**40),
    "drop_cursor": encode_set_cursor(BY, queue=7, partition=3, cursor="audit", offset=None),
    "unsubscribe": commands.encode_unsubscribe(BY, **WHERE),
    "expire_subscription": commands.encode_unsubscribe(BY, **WHERE, has_expired=True),
    "renew_subscription": commands.core.encode_renew_subscription(7, "billing"),
    "open_session": commands.encode_open_session(),
    "attach": commands.encode_attach(2**40, 3, 2**33),
    "release": commands.encode_release(2**40, 3, goodbye=True),
    "open_producer": commands.encode_open_producer(7, 3, 2**64 - 1, epoch=6, opener=11),
    "open_producer_at": commands.encode_open_producer(7, 3, 5, epoch=6, opener=11, min_sequence=2**40),
    "deliver": commands.encode_deliver(TAKERS),
    "ack": commands.encode_ack(BY, ITEMS),
    "nack": commands.encode_nack(BY, ITEMS, delay_us=5_000_000, reason="näh", count=False),
    "nack_reject": commands.encode_nack(BY, ITEMS[:1], reject=True),
    "extend": commands.encode_extend(BY, ITEMS, visibility_us=60_000_000),
    "purge": commands.encode_purge(BY, **WHERE),
    "purge_dead": commands.encode_purge(BY, **WHERE, dead=True),
    "redrive": commands.encode_redrive(BY, **WHERE),
    "redrive_filtered": commands.encode_redrive(
        BY, **WHERE, reason="delivery_limit", ranges=[(5, 6), (1, 3)], limit=10, dry_run=True
    ),
    "release_past": encode_release_history(PAST),
    "discard_lost": encode_discard_lost(DiscardLost(((2, 1, 5, 9),))),
    "remove_messages": retention_commands.encode_remove_messages(*REMOVAL),
    "forget_keys": retention_commands.encode_forget_keys(7, 3, 2, [(2**63, 2**40), (5, 6)]),
    "subscribe_filtered": commands.encode_subscribe(
        BY, queue=7, partition=3, subscription="a", start="latest", filter='{"h":[1]}'
    ),
    "set_filter": encode_set_filter(
        SetFilter(7, 3, SubscriptionSpec("a", 0, '{"h":[1]}', 2, (5, 6)), FilterPrecondition(2**40, 1, 6))
    ),
    "set_policy": encode_set_policy(SET_POLICY),
    "note_deleted_key": retention_commands.encode_note_deleted_key(DELETED_KEY),
    "announce_death": encode_announce_death(ANNOUNCE),
    "report_deaths": encode_report_deaths(REPORT),
    "subscribe_with_policy": with_policy(
        commands.encode_subscribe(commands.SESSIONLESS, queue=7, partition=3, subscription="a"), POLICY
    ),
    "skip": encode_skip(SKIP),
    "redeliver": encode_redeliver(REDELIVER),
    "seek": encode_seek(SEEK),
    "order_seek": encode_order_seek(ORDER_SEEK),
    "subscribe_stored": commands.encode_subscribe(
        BY, queue=7, partition=3, subscription="a", start=5, filter='{"h":[1]}', matches=COUNTED
    ),
    "match_stored": encode_match_stored(MATCH_STORED),
    "wake": encode_wake(Wake(7, 3, "billing", 2, ((5, 7), (2**40, 2**40 + 1)))),
    "set_erasure": retention_commands.encode_set_erasure(2**40),
    "clean_up": encode_clean_up(CleanUp(((2, 9),))),
    "release_history": encode_release_history(RELEASE),
    "lease": lease_commands.encode_take(LEASE),
    "settle_leases": lease_commands.encode_settle(SETTLE_LEASES),
    "missing_target": encode_missing_target(SetMissingTarget(7, 3, "failed")),
    "move": encode_move(Move(7, 7, 3, 2**50, True, 2**63, 2**62, 4_096, -5)),
    "open_guest": encode_open_guest(OpenGuest(7, 3, 2**63, 4_097, 2, 9)),
    "sweep": encode_sweep(Sweep(7, 3, "billing", 2**63, 2, 0, "rejected", ((4, 9), (11, 12)))),
    "set_hold": encode_set_hold(SetHold(7, 3, "mirror", 2**40, "copy at west")),
    "set_lead": encode_set_lead(ClockLead(2**51, 2**50)),
    "open_as": encode_open_as(Tenant(5, 2**40, (3, 4)), commands.encode_open_session()),
    "claim": encode_claim(5, 9, 7, 1),
    "activate_level": encode_activate_level(2),
    "start": commands.encode_start(BY, ITEMS),
    "expire": encode_expire(BOUNDS),
    "age_out": encode_age_out(BOUNDS),
    "discard_unasked": encode_discard_unasked(BOUNDS),
    "commit": encode_commit(BY, ITEMS, [encode_stamp(*stamp) for stamp in STAMPS]),
    "forward": encode_forward(7, 3, "billing", SHIPMENT, [(5, 7), (2**40, 2**41)]),
}
MEANINGS = {
    "tick": commands.Tick(),
    "add_partition": commands.Configure(7, 3, 2, LIMITED, False, (SubscriptionSpec("a"), SubscriptionSpec("b", 9))),
    "configure": commands.Configure(7, 3, 2**33, LIMITED),
    "restart_partition": RestartPartition(4, commands.Configure(7, 3, 2, LIMITED, False, (SubscriptionSpec("a"),))),
    "jump": JumpGroup(2**52),
    "open_at_floor": commands.Configure(7, 3, 2, LIMITED, floor=2**52),
    "drop": commands.Drop(7, 3, force=True),
    "subscribe_earliest": commands.Subscribe(CommandSender(*BY), 7, 3, "billing", "earliest"),
    "subscribe_latest": commands.Subscribe(CommandSender(*BY), 7, 3, "billing", "latest"),
    "subscribe_offset": commands.Subscribe(CommandSender(*BY), 7, 3, "billing", 2**40),
    "subscribe_expires": commands.Subscribe(CommandSender(*BY), 7, 3, "billing", "earliest", 2**40),
    "cancel_filtered": Cancel(CommandSender(*BY), 7, 3, ((5, 7), (7, 8), (9, 10)), True, NINE, (1, 257, 257)),
    "cancel_ready": Cancel(CommandSender(*BY), 7, 3, ((5, 6),), ready=True),
    "cancel": Cancel(CommandSender(*BY), 7, 3, ((5, 7), (2**40, 2**40 + 1))),
    "set_cursor": SetCursor(CommandSender(*BY), 7, 3, "audit", 2**40),
    "drop_cursor": SetCursor(CommandSender(*BY), 7, 3, "audit", None),
    "unsubscribe": commands.Unsubscribe(CommandSender(*BY), 7, 3, "billing"),
    "expire_subscription": commands.Unsubscribe(CommandSender(*BY), 7, 3, "billing", has_expired=True),
    "renew_subscription": commands.core.RenewSubscription(7, "billing"),
    "open_session": commands.OpenSession(),
    "attach": commands.Attach(2**40, 3, 2**33),
    "release": commands.Release(2**40, 3, goodbye=True),
    "open_producer": commands.OpenProducer(7, 3, 2**64 - 1, 6, 11),
    "open_producer_at": commands.OpenProducer(7, 3, 5, 6, 11, 2**40),
    "deliver": commands.Deliver(tuple(TAKERS)),
    "ack": commands.Ack(CommandSender(*BY), ITEMS),
    "nack": commands.Nack(CommandSender(*BY), ITEMS, 5_000_000, counts=False, reject=False, reason="näh"),
    "nack_reject": commands.Nack(CommandSender(*BY), ITEMS[:1], 0, counts=True, reject=True, reason=""),
    "extend": commands.Extend(CommandSender(*BY), ITEMS, 60_000_000),
    "purge": commands.Purge(CommandSender(*BY), 7, 3, "billing"),
    "purge_dead": commands.PurgeDead(CommandSender(*BY), 7, 3, "billing"),
    "redrive": commands.Redrive(CommandSender(*BY), 7, 3, "billing", "", (), 0, dry_run=False),
    "redrive_filtered": commands.Redrive(
        CommandSender(*BY), 7, 3, "billing", "delivery_limit", ((5, 6), (1, 3)), 10, dry_run=True
    ),
    "release_past": PAST,
    "discard_lost": DiscardLost(((2, 1, 5, 9),)),
    "remove_messages": REMOVAL,
    "forget_keys": retention_commands.ForgetKeys(7, 3, 2, ((2**63, 2**40), (5, 6))),
    "subscribe_filtered": commands.Subscribe(BY, 7, 3, "a", "latest", 0, '{"h":[1]}'),
    "set_filter": SetFilter(7, 3, SubscriptionSpec("a", 0, '{"h":[1]}', 2, (5, 6)), FilterPrecondition(2**40, 1, 6)),
    "set_policy": SET_POLICY,
    "announce_death": ANNOUNCE,
    "note_deleted_key": DELETED_KEY,
    "report_deaths": REPORT,
    "subscribe_with_policy": commands.Subscribe(commands.SESSIONLESS, 7, 3, "a", "earliest", policy=POLICY),
    "skip": SKIP,
    "redeliver": REDELIVER,
    "seek": SEEK,
    "order_seek": ORDER_SEEK,
    "subscribe_stored": commands.Subscribe(BY, 7, 3, "a", 5, 0, '{"h":[1]}', matches=COUNTED),
    "match_stored": MATCH_STORED,
    "wake": Wake(7, 3, "billing", 2, ((5, 7), (2**40, 2**40 + 1))),
    "set_erasure": retention_commands.SetErasure(2**40),
    "clean_up": CleanUp(((2, 9),)),
    "release_history": RELEASE,
    "lease": LEASE,
    "settle_leases": SETTLE_LEASES,
    "missing_target": SetMissingTarget(7, 3, "failed"),
    "move": Move(7, 7, 3, 2**50, True, 2**63, 2**62, 4_096, -5),
    "open_guest": OpenGuest(7, 3, 2**63, 4_097, 2, 9),
    "sweep": Sweep(7, 3, "billing", 2**63, 2, 0, "rejected", ((4, 9), (11, 12))),
    "set_hold": SetHold(7, 3, "mirror", 2**40, "copy at west"),
    "set_lead": SetLead(ClockLead(2**51, 2**50)),
    "open_as": commands.OpenSession(Tenant(5, 2**40, (3, 4))),
    "claim": Claim(5, 7, 1, 9),
    "activate_level": ActivateLevel(2),
    "start": commands.Start(CommandSender(*BY), ITEMS),
    "expire": Expire(BOUNDS),
    "age_out": AgeOut(BOUNDS),
    "discard_unasked": DiscardUnasked(BOUNDS),
    "commit": Commit(CommandSender(*BY), ITEMS, tuple(Stamp(*stamp, 0) for stamp in STAMPS)),
    "forward": Forward(7, 3, "billing", SHIPMENT, ((5, 7), (2**40, 2**41))),
}
named = pytest.mark.parametrize("name", HEADERS)


@named
def test_a_header_reads_back(name):
    assert MEANINGS[name] == decode(HEADERS[name])
    checked = check(HEADERS[name])
    assert checked is None or MEANINGS[name] == checked


def names_of_kinds():
    others = {"FORMAT_VERSION", "NO_SESSION", "OFFSET_MAX", "_ITEMS_MAX"}
    return {kind: name for name, kind in vars(layout).items() if type(kind) is int and name not in others}


def test_every_kind_is_shown():
    assert names_of_kinds().keys() == {header[0] for header in HEADERS.values()}


@named
def test_the_bytes_of_a_header_never_change(name):
    path = GOLDEN / f"{name}.bin"
    assert path.read_bytes() == HEADERS[name]


@named
def test_a_header_cut_anywhere_is_refused(name):
    header = HEADERS[name]
    for length in range(len(header)):
        # A cut at the border of two ranges or stamps or of the whole map leaves a complete command.
        size = {"redrive_filtered": 16, "sweep": 16, "commit": STAMP_BYTES}.get(name, len(header))
        complete = (name == "configure" and length == 20) or (
            (len(header) - length) % size == 0 and length >= len(header) - 2 * size
        )
        if not complete:
            with pytest.raises(ProtocolError):
                decode(header[:length])
    if name not in {"configure", "move", "redrive", "redrive_filtered"}:
        with pytest.raises(ProtocolError):
            decode(header + b"\x00")


@named
def test_another_version_is_refused(name):
    header = HEADERS[name]
    with pytest.raises(UnsupportedVersion):
        decode(header[:1] + b"\x02" + header[2:])


def busy_world():
    world = CheckedQueue()
    client = Client(world)
    world.publish(20, producer=5)
    client.ack(client.take(5), (1, 3))
    return world


@settings(deadline=None, max_examples=400, derandomize=True)
@given(
    st.one_of(
        st.binary(max_size=80),
        st.binary(max_size=120).map(lambda tail: bytes([tail[0] % 24 if tail else 1, 1]) + tail),
        st.tuples(st.sampled_from(sorted(HEADERS)), st.integers(0, 10**6), st.integers(1, 255)).map(
            lambda change: flipped(*change)
        ),
    ),
    st.binary(max_size=200),
)
def test_hostile_headers_never_break_the_machine(header, body):
    """Admission and decoding refuse with a type; what decodes applies without an exception."""
    world = WORLDS[0]
    verdict = world.admission.admit(header, body, world.index + 1, NOON)
    assert isinstance(verdict, Admitted | RaftqError)
    if isinstance(verdict, Admitted) and header[0] != commands.layout.TICK:
        assert header == verdict.header
    if header[:1] != b"\x14":  # What a transaction is was decided by its admission.
        world.apply(header, body)


def flipped(name, at, bits):
    header = bytearray(HEADERS[name])
    header[at % len(header)] ^= bits
    return bytes(header)


WORLDS = [busy_world()]


@pytest.mark.parametrize(
    "items", [[], [(1, 0, "default", 1, 5, 5)], [(1, 0, "default", 1, 6, 5)], [(1, 0, "default", 1, 0, 2**63)]]
)
def test_ranges_that_mean_nothing_are_refused(items):
    with pytest.raises((InvalidArgument, ProtocolError)):
        decode(commands.encode_ack(BY, items))


def test_a_count_larger_than_the_header_is_refused_before_it_is_read():
    header = bytearray(HEADERS["ack"])
    header[4:8] = (2**32 - 1).to_bytes(4, "little")
    for judge in (decode, check):
        with pytest.raises(ProtocolError):
            judge(bytes(header))


@pytest.mark.parametrize(
    "bounds",
    [BOUNDS[::-1], BOUNDS[:1] * 2, [RetentionBound(7, 3, 1), RetentionBound(7, 3, 2)], [RetentionBound(7, 3, 2**63)]],
)
def test_partitions_of_a_release_or_expiry_are_named_once_ascending_and_with_possible_offsets(bounds):
    ranges = tuple(ReleasedRange(*bound[:2], 0, bound.offset, ()) for bound in bounds)
    for header in (encode_expire(bounds), encode_release_history(RELEASE._replace(ranges=ranges))):
        with pytest.raises(InvalidArgument):
            decode(header)


@pytest.mark.parametrize("at", [4, 56 + 24, 56 + 3 * 28])
def test_a_release_that_claims_more_than_it_holds_is_refused(at):
    header = bytearray(HEADERS["release_history"])
    header[at : at + 4] = (2**32 - 1).to_bytes(4, "little")
    with pytest.raises((ProtocolError, InvalidArgument)):
        decode(bytes(header))


def test_wanting_more_than_was_asked_is_refused():
    with pytest.raises(InvalidArgument):
        decode(commands.encode_ack((1, 0, 5, 6), ITEMS))


@pytest.mark.parametrize("delay", [-1, 2**62])
def test_a_delay_is_in_its_range(delay):
    with pytest.raises(InvalidArgument):
        decode(commands.encode_nack(BY, ITEMS, delay_us=delay))


@pytest.mark.parametrize("visibility", [0, -1, VISIBILITY_US_MAX + 1, 2**62])
def test_a_visibility_is_in_its_range(visibility):
    with pytest.raises(InvalidArgument):
        decode(commands.encode_extend(BY, ITEMS, visibility_us=visibility))


def test_excessive_receive_arguments_are_clamped():
    greedy = commands.DeliverRequest(*BY, 7, "default", 2**32 - 1, 2**64 - 1, 2**62)
    modest = commands.DeliverRequest(*BY, 7, "default", 0, 0, 0)
    first, second = decode(commands.encode_deliver([greedy, modest])).takers
    assert (first.max_messages, first.max_bytes, first.visibility_us) == (
        MAX_RECEIVE_MESSAGES,
        MAX_RECEIVE_BYTES,
        VISIBILITY_US_MAX,
    )
    assert (second.max_messages, second.max_bytes) == (1, 1)


def test_numbers_that_do_not_fit_are_refused_when_encoding():
    with pytest.raises(InvalidArgument):
        commands.encode_ack((-1, 0, 1, 1), ITEMS)
    with pytest.raises(InvalidArgument):
        commands.encode_subscribe(BY, **WHERE, start="sometime")
    with pytest.raises(InvalidArgument):
        commands.encode_unsubscribe(BY, **WHERE | {"subscription": "x" * 256})


def test_a_long_reason_is_cut_and_still_read():
    command = decode(commands.encode_nack(BY, ITEMS, reason="ä" * 2_000))
    assert command.reason == "ä" * 512
    command = decode(commands.encode_nack(BY, ITEMS, reason="x" + "ä" * 2_000))
    assert command.reason == "x" + "ä" * 511 + "\N{REPLACEMENT CHARACTER}"


def test_a_configuration_of_another_shape_is_refused():
    head = HEADERS["configure"][:20]
    for encoded in (b"", b"[1]", b'{"partitions": 1.5}', b'{"a": {"b": 1}}', b"{" * 9_999, b"\xff"):
        with pytest.raises(ProtocolError):
            decode(head + encoded)
    for encoded in (b'{"partitions": 9999}', b'{"colour": "red"}', b'{"partitions": 3}'):
        with pytest.raises(InvalidArgument):
            decode(head + encoded)


def test_apply_answers_bytes_that_are_no_command_with_a_refusal():
    world = CheckedQueue()
    meta = Meta(99, 1, NOON, 0)
    for header in (b"", b"\x00", b"\x01", b"\x01" * 32, b"\xff\x01", HEADERS["ack"][:30]):
        reply = world.machine.apply(meta, header, b"").reply
        assert isinstance(reply, RaftqError)


def test_the_package_docstring_lists_every_command_with_its_feature_level():
    rows = re.findall(r"^ +(\d+) ([A-Z_]+)  +(?:\[(\d+)\])?", raftq.broker.queue.__doc__, re.MULTILINE)
    listed = [(int(kind), name, int(level or 1)) for kind, name, level in rows]
    names = names_of_kinds()
    assert names.keys() == decoding._READERS.keys()
    names[PUBLISH] = "PUBLISH"
    assert listed == [(kind, name, layout.NEEDS.get(kind, levels.BASE).level) for kind, name in sorted(names.items())]
