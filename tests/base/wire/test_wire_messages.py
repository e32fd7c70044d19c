"""Every message: there and back, golden bytes, and nothing but typed errors for anything else."""

import tracemalloc
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from wire_samples import (
    ALL,
    CODECS,
    HANDSHAKES,
    HEARTBEAT_REPLIES,
    HEARTBEATS,
    MESSAGES,
    PRESENCE,
    REPAIRS,
    REQUESTS,
    joined,
    plain,
)

from raftq.base.batch import encode_stamp
from raftq.base.jumps import Jumps
from raftq.base.limits import MAX_ACK_RANGES, MAX_ENTRY_BYTES, MAX_TRANSACTION_BATCHES, MAX_TRANSACTION_BYTES
from raftq.base.wire import cbor, forward_frames, handshake, presence_messages, read_requests, requests
from raftq.base.wire import errors as wire_errors
from raftq.broker.queue.commands.core import encode_commit
from raftq.errors import (
    TABLE,
    Busy,
    Corrupted,
    InvalidArgument,
    InvalidQueueName,
    MessageTooLarge,
    ProtocolError,
    RaftqError,
    StaleReceipt,
    UnsupportedVersion,
)
from raftq.log.host.transport import raft_messages, repair_messages
from raftq.log.raft import entry

GOLDEN = Path(__file__).parents[2] / "golden" / "wire" / "messages.txt"
REFUSALS = (ProtocolError, UnsupportedVersion, Corrupted)
BY_NAME = {name: (encoded, decoder) for name, encoded, decoder in ALL}


def refusals(name):
    """Fields of a control request are arguments; all else is protocol."""
    return (*REFUSALS, InvalidArgument, InvalidQueueName) if name == "control" else REFUSALS


@pytest.mark.parametrize("name", REQUESTS)
def test_requests_there_and_back(name):
    encoder, decoder = CODECS[name]
    assert REQUESTS[name] == plain(decoder(memoryview(joined(encoder(REQUESTS[name])))))


@pytest.mark.parametrize("name", [name for name in MESSAGES if name != "append"])
def test_raft_messages_there_and_back(name):
    encoded = joined(raft_messages.encode_raft(9, MESSAGES[name]))
    assert (9, MESSAGES[name]) == raft_messages.decode_raft(memoryview(encoded))


@pytest.mark.parametrize("name", REPAIRS)
def test_repair_messages_there_and_back(name):
    encoded = joined(repair_messages.encode_repair(9, REPAIRS[name]))
    group, message = repair_messages.decode_repair(memoryview(encoded))
    assert (group, type(message)) == (9, type(REPAIRS[name]))
    assert joined(repair_messages.encode_repair(9, message)) == encoded
    assert message[:4] == REPAIRS[name][:4]


def test_kept_batches_there_and_back_but_never_damaged():
    def decode(data):
        return repair_messages.decode_repair(memoryview(data))[1]

    request = repair_messages.BatchesRequest(1, 2, 3, 4, 5, 6, ((7, 9), (20, 21)))
    response = repair_messages.BatchesResponse(2, 1, 3, 4, 5, 6, 21, ((7, 2, 40, 77, b"ab"),), True)
    for message in request, response:
        data = joined(repair_messages.encode_repair(9, message))
        assert decode(data) == message
        with pytest.raises(ProtocolError):
            decode(data[:-1])
    for at in range(len(data) - 42, len(data)):
        with pytest.raises(ProtocolError):
            decode(data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :])


def test_append_carries_its_entries_uncopied():
    message = MESSAGES["append"]
    vectors = raft_messages.encode(message)
    assert vectors[1] is message.entries[0].vectors[0]
    assert vectors[3] is message.entries[1].vectors[1]
    encoded = joined(vectors)
    decoded = raft_messages.decode(memoryview(encoded))
    assert message._replace(entries=()) == decoded._replace(entries=())
    assert all(each.vectors[0].obj is encoded for each in decoded.entries)
    assert entry.verify(decoded.entries[0], entry.GENESIS)
    assert entry.verify(decoded.entries[1], decoded.entries[0].chain)


def test_heartbeat_rows_there_and_back():
    encoded = raft_messages.encode_heartbeats(HEARTBEATS)
    assert len(HEARTBEATS) * raft_messages.HEARTBEAT_BYTES == len(encoded)
    assert raft_messages.decode_heartbeats(memoryview(encoded)) == HEARTBEATS
    replies = raft_messages.encode_heartbeat_replies(HEARTBEAT_REPLIES)
    assert raft_messages.decode_heartbeat_replies(memoryview(replies)) == HEARTBEAT_REPLIES


def test_quiet_groups_are_whole_rows_with_golden_bytes():
    terms, golden = {0: 7, 9: 1 << 40}, bytes.fromhex(GOLDEN.with_name("quiet.txt").read_text())
    assert raft_messages.encode_quiet(terms) == golden
    assert raft_messages.decode_quiet(memoryview(golden)) == terms
    for length in range(13, len(golden)):
        with pytest.raises(ProtocolError):
            raft_messages.decode_quiet(memoryview(golden[:length]))


@pytest.mark.parametrize("name", HANDSHAKES)
def test_handshakes_there_and_back(name):
    value, encoder, decoder = HANDSHAKES[name]
    assert value == decoder(encoder(value))


@pytest.mark.parametrize("name", PRESENCE)
def test_presence_messages_there_and_back(name):
    assert PRESENCE[name] == presence_messages.decode(presence_messages.encode(PRESENCE[name]))


@pytest.mark.parametrize(
    ("name", "changes"),
    [
        ("presence_vote", {"type": "apply_command"}),
        ("presence_vote", {"type": "timeout_now"}),
        ("presence_vote", {"type": 5}),
        ("presence_vote", {"term": 1 << 60}),
        ("presence_vote", {"term": True}),
        ("presence_vote", {"more": 1}),
        ("presence_append", {"transmission": "start"}),
        ("presence_append", {"entries": [[b"x", 10, 4]]}),
        ("presence_append", {"entries": [[b"x", 9, 4], [b"x", 11, 4]]}),
        ("presence_append", {"entries": [[b"", 9, 4]]}),
        ("presence_append", {"entries": [[b"x" * 50_000, 9, 4]]}),
        ("presence_append", {"prevLogIdx": None, "entries": [[b"x", 3, 4], [b"x", 9, 4]]}),
        ("presence_snapshot", {"serialized": None}),
        ("presence_report", {"facts": []}),
    ],
)
def test_other_presence_messages_are_refused(name, changes):
    with pytest.raises(ProtocolError):
        presence_messages.decode(cbor.encode(PRESENCE[name] | changes))


def test_handshakes_of_strangers_are_refused():
    hello, encode, _ = HANDSHAKES["hello"]
    with pytest.raises(ProtocolError, match="right port"):
        handshake.decode_peer_hello(encode(hello))
    with pytest.raises(UnsupportedVersion):
        handshake.choose_version((2, 3))
    assert handshake.choose_version((7, 1)) == 1
    welcome, encode_welcome, _ = HANDSHAKES["welcome"]
    with pytest.raises(UnsupportedVersion):
        handshake.decode_welcome(encode_welcome(welcome._replace(version=9)))


@pytest.mark.parametrize("code", TABLE)
def test_every_error_travels(code):
    sent = TABLE[code]("what happened", outcome="unknown", retry_after=0.5, failed=(3, "b"))
    got = wire_errors.decode_error(wire_errors.encode_error(sent))
    assert type(sent) is type(got)
    assert (
        str(got), got.outcome, got.retry_after, got.failed,
    ) == ("what happened", "unknown", 0.5, (3, "b"))  # fmt: skip


def test_redirects_and_unknown_codes():
    leader = wire_errors.decode_error(wire_errors.encode_error(wire_errors.NotLeader("n2")))
    assert isinstance(leader, wire_errors.NotLeader)
    assert leader.leader == "n2"
    moved = wire_errors.decode_error(wire_errors.encode_error(wire_errors.Moved()))
    assert isinstance(moved, wire_errors.Moved)

    class FromTheFuture(StaleReceipt):
        code = 999

    got = wire_errors.decode_error(wire_errors.encode_error(FromTheFuture("new")))
    assert type(got) is RaftqError
    long = wire_errors.encode_error(Busy("x" * 100_000))
    assert len(long) < 4_000


def test_a_forwarded_request_may_not_travel_for_ever():
    encoded = joined(forward_frames.encode_forward(16, b"a", b"b", hops=2))
    assert forward_frames.decode_forward(memoryview(encoded))[:2] == (16, 2)
    assert bytes(forward_frames.decode_forward(memoryview(encoded)).body) == b"ab"
    with pytest.raises(ProtocolError):
        forward_frames.decode_forward(memoryview(joined(forward_frames.encode_forward(16, hops=3))))


def test_golden_bytes():
    """A format that changes by accident breaks every client: compare with the recorded bytes.

    After a change that is meant, write the printed lines into the file.
    """
    lines = [f"{name} {encoded.hex()}" for name, encoded, _ in ALL]
    assert GOLDEN.read_text().splitlines() == lines, "\n".join(lines)


@pytest.mark.parametrize("name", BY_NAME)
def test_cut_anywhere(name):
    encoded, decoder = BY_NAME[name]
    decoder(memoryview(encoded))
    for length in range(len(encoded)):
        try:
            decoder(memoryview(encoded[:length]))
        except refusals(name):
            continue
        assert name in CUT_IS_VALID, f"{length} of {len(encoded)} bytes are accepted"


CUT_IS_VALID = {
    "publish",  # What is cut is the batch, whose own checksum is verified by the server.
    "forward",  # What is cut is the inner body.
    "snapshot_given",
    "snapshot_chunk_anew",
    "snapshot_chunk",  # The data has no length of its own: the frame's is enough.
    "heartbeats",  # Fewer whole rows.
    "heartbeat_replies",
}


OPEN_ENDED = {"publish", "forward", "snapshot_chunk", "snapshot_chunk_anew", "snapshot_given"}


@pytest.mark.parametrize("name", [name for name in BY_NAME if name not in OPEN_ENDED])
def test_bytes_behind_the_end(name):
    encoded, decoder = BY_NAME[name]
    with pytest.raises(refusals(name)):
        decoder(memoryview(encoded + b"\x00"))


@settings(deadline=None, max_examples=400, derandomize=True)
@given(data=st.data())
def test_mutations_raise_typed_errors_only(data):
    name = data.draw(st.sampled_from(sorted(BY_NAME)))
    encoded, decoder = BY_NAME[name]
    mutated = bytearray(encoded)
    for _ in range(data.draw(st.integers(1, 6))):
        position = data.draw(st.integers(0, len(mutated) - 1))
        width = data.draw(st.sampled_from([1, 1, 2, 4, 8]))
        value = data.draw(st.sampled_from([0, 1, 0x7F, 0x80, 0xFF]) | st.integers(0, 255))
        mutated[position : position + width] = bytes([value]) * len(mutated[position : position + width])
    try:
        decoder(memoryview(mutated))
    except refusals(name):
        pass


@settings(deadline=None, max_examples=200, derandomize=True)
@given(name=st.sampled_from(sorted(BY_NAME)), body=st.binary(max_size=200))
def test_random_bytes_raise_typed_errors_only(name, body):
    try:
        BY_NAME[name][1](memoryview(body))
    except refusals(name):
        pass


@pytest.mark.parametrize(
    "name", ["delivered", "batches", "settled", "settle", "receive", "append", "entries_given", "commit"]
)
def test_claims_allocate_nothing(name):
    """Counts of four billion in a short body must not be believed."""
    encoded, decoder = BY_NAME[name]
    tracemalloc.start()
    for position in range(len(encoded) - 4):
        mutated = bytearray(encoded)
        mutated[position : position + 4] = b"\xff\xff\xff\x7f"
        try:
            decoder(memoryview(mutated))
        except refusals(name):
            pass
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 1_000_000


def test_numbers_beyond_all_use_are_refused():
    bomb = MESSAGES["probe"]._replace(term=(1 << 63) - 1)
    with pytest.raises(ProtocolError, match="too large"):
        raft_messages.decode(memoryview(joined(raft_messages.encode(bomb))))
    group, beat = HEARTBEATS[0]
    rows = raft_messages.encode_heartbeats([(group, beat._replace(term=(1 << 63) - 1))])
    with pytest.raises(ProtocolError, match="too large"):
        raft_messages.decode_heartbeats(memoryview(rows))


@pytest.mark.parametrize(
    "broken",
    [
        REQUESTS["settle"]._replace(items=(requests.SettleItem(0, 1, 5, 5),)),
        REQUESTS["settle"]._replace(action=5),
        REQUESTS["settle"]._replace(action=requests.ACK, reject=True),
        REQUESTS["settle"]._replace(time_us=-1),
    ],
)
def test_settles_that_mean_nothing(broken):
    with pytest.raises(ProtocolError):
        requests.decode_settle(memoryview(joined(requests.encode_settle(broken))))


NO_TRANSACTION = REQUESTS["commit"]._replace(acks=(), batches=())
ONE_ITEM = (requests.SettleItem(0, 1, 0, 1),)


@pytest.mark.parametrize(
    "commit",
    [
        NO_TRANSACTION._replace(batches=(bytes(MAX_TRANSACTION_BYTES),)),
        NO_TRANSACTION._replace(batches=(b"x",) * (MAX_TRANSACTION_BATCHES + 1)),
        NO_TRANSACTION._replace(acks=(requests.SubscriptionAcks(1, "default", ONE_ITEM * MAX_ACK_RANGES),) * 2),
    ],
    ids=["bytes", "batches", "items"],
)
def test_a_transaction_that_does_not_fit_an_entry_is_refused_at_both_ends(commit, monkeypatch):
    with pytest.raises(MessageTooLarge, match="split it into smaller"):
        requests.encode_commit(commit)
    monkeypatch.setattr(requests, "transaction_too_large", lambda _: None)
    encoded = joined(requests.encode_commit(commit))
    monkeypatch.undo()
    with pytest.raises(ProtocolError):
        requests.decode_commit(memoryview(encoded))


def test_a_transaction_of_empty_parts_is_refused_before_they_are_read():
    nothing = (requests.SubscriptionAcks(1, "a", ()),) * (MAX_ACK_RANGES + 1)
    encoded = joined(requests.encode_commit(NO_TRANSACTION._replace(acks=nothing)))
    with pytest.raises(ProtocolError, match="10001 subscriptions"):
        requests.decode_commit(memoryview(encoded))


def test_the_largest_transaction_fits_an_entry():
    """As the log has it: the header of COMMIT, and each batch behind its stamp."""
    items = [(2**32 - 1, each, "x" * 80, each, 0, 1) for each in range(MAX_ACK_RANGES)]
    batches = MAX_TRANSACTION_BATCHES
    size = MAX_TRANSACTION_BYTES - requests.PART_BYTES * (MAX_ACK_RANGES + batches + 1)
    commit = NO_TRANSACTION._replace(
        acks=(
            requests.SubscriptionAcks(1, "x" * 80, tuple(requests.SettleItem(*item[1:2], *item[3:]) for item in items)),
        ),
        batches=(bytes(size - batches + 1), *[b"x"] * (batches - 1)),
    )
    assert requests.transaction_too_large(commit) is None
    stamp = encode_stamp(1, 0, 0, 1)
    header = encode_commit((1, 0, 1, 1), items, [stamp] * batches)
    commands = [entry.Command(header), *(entry.Command(stamp, body) for body in commit.batches)]
    # Building it checks that it fits.
    facts = {"index": 1, "term": 1, "kind": entry.COMMANDS, "log_time": 1}
    assert entry.build(previous_chain=bytes(16), commands=commands, **facts).size <= MAX_ENTRY_BYTES


@pytest.mark.parametrize("removed", [None, [(3, 9)]])
def test_jumps_are_checked_and_can_be_left_out(removed):
    plain = read_requests.BatchesReply(0, 9, (read_requests.StoredBatch(0, 2, 77, b"a batch"),), removed)
    jumped = plain._replace(jumps=Jumps.of([(3, 5), (5, 9)]))
    body = b"".join(read_requests.encode_batches(jumped))
    assert read_requests.decode_batches(memoryview(body)) == jumped
    assert b"".join(read_requests.without_jumps((body,))) == b"".join(read_requests.encode_batches(plain))
    bare = read_requests.without_jumps(read_requests.without_removed((body,)))
    assert b"".join(bare) == b"".join(read_requests.encode_batches(plain._replace(removed=None)))
    malformed = [body[:length] for length in range(len(body))]
    malformed.append(b"".join(read_requests.encode_batches(plain._replace(jumps=Jumps.of([(5, 9), (3, 5)])))))
    for data in malformed:
        with pytest.raises(ProtocolError):
            read_requests.decode_batches(memoryview(data))


def test_removed_ranges_are_checked_and_can_be_left_out():
    dense = read_requests.BatchesReply(0, 9, (read_requests.StoredBatch(0, 2, 77, b"a batch"),))
    sparse = dense._replace(removed=[(0, 2), (3, 9)])
    body = b"".join(read_requests.encode_batches(sparse))
    assert read_requests.decode_batches(memoryview(body)) == sparse
    assert b"".join(read_requests.without_removed((body,))) == b"".join(read_requests.encode_batches(dense))
    malformed = [body[:length] for length in range(len(body))]
    for ranges in [(2, 2)], [(3, 9), (0, 2)], [(0, 2), (2, 9)]:
        malformed.append(b"".join(read_requests.encode_batches(dense._replace(removed=ranges))))
    for data in malformed:
        with pytest.raises(ProtocolError):
            read_requests.decode_batches(memoryview(data))
