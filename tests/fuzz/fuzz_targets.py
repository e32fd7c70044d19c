"""Fuzz targets. Each returns whether its input was accepted; any error but a RaftqError is a bug."""

from contextlib import suppress
from pathlib import Path

from xxhash import xxh3_64_intdigest

from raftq.base.batch import Batch, verify
from raftq.base.batch.format import CHECKED_BYTES, HEADER_BYTES, HEADER_STRUCT, Header
from raftq.base.wire import cbor, errors, forward_frames, handshake, presence_messages, read_requests, requests
from raftq.base.wire import operations as ops
from raftq.base.wire.frames import HEADER, PROTOCOL_VERSION, FrameReader
from raftq.errors import RaftqError
from raftq.log.host.transport import raft_messages, repair_messages

GOLDEN = Path(__file__).parents[1] / "golden"
MESSAGES = [bytes.fromhex(line.split()[1]) for line in (GOLDEN / "wire/messages.txt").read_text().splitlines()]
FRAMES = [(HEADER.pack(HEADER.size - 4 + len(body), PROTOCOL_VERSION, 1, 0, 7) + body) * 2 for body in MESSAGES]
BATCHES = [path.read_bytes() for path in sorted(GOLDEN.glob("batch/*.bin"))]
OPERATIONS = [cbor.encode({"do": name, "name": "q"}) for name in ops.OPERATIONS]


def decoders_of(*modules):
    """A target that offers its input to every decoder of these modules."""
    decoders = [
        function
        for module in modules
        for name, function in vars(module).items()
        if name.startswith("decode") and function.__code__.co_argcount == 1
    ]

    def target(data):
        is_accepted = False
        for decode in decoders:
            with suppress(RaftqError):
                decode(memoryview(data))
                is_accepted = True
        return is_accepted

    return target


def read_frames(data, step):
    reader, found = FrameReader(), []
    while data:
        buffer = reader.get_buffer()
        count = min(step, len(buffer), len(data))
        buffer[:count], data = data[:count], data[count:]
        try:
            found += [(*frame[:3], bytes(frame.body)) for frame in reader.received(count)]
        except RaftqError:
            return None
    return found


def frames(data):
    """The frames of a stream do not depend on how it is split into reads."""
    found = read_frames(data, len(data))
    assert found == read_frames(data, 1 + sum(data) % 31)
    return bool(found)


def control_request(data):
    try:
        ops.check_request(cbor.decode(data))
    except RaftqError:
        return False
    return True


def batch(data):
    """A batch that verifies has a value for each message in each column."""
    if len(data) >= HEADER_BYTES:  # Without a correct checksum no mutation would get far.
        checksum = xxh3_64_intdigest(data[HEADER_BYTES:], xxh3_64_intdigest(data[:CHECKED_BYTES]))
        header = Header._make(HEADER_STRUCT.unpack_from(data))._replace(checksum=checksum)
        data = HEADER_STRUCT.pack(*header) + data[HEADER_BYTES:]
    try:
        found = Batch(data, verify(data))
        columns = [found.bodies(), found.keys(), found.headers()]
    except RaftqError:
        return False
    columns += [found.times, found.key_hashes, found.priorities, found.due, found.expire]
    assert {len(column) for column in columns} == {found.count}
    assert Batch(found.cut(0, 1)).bodies() == columns[0][:1]
    return True


TARGETS = {
    "frames": (frames, FRAMES),
    "handshake": (decoders_of(handshake), MESSAGES),
    "cbor": (control_request, MESSAGES + OPERATIONS),
    "messages": (
        decoders_of(
            errors, forward_frames, presence_messages, raft_messages, read_requests, repair_messages, requests, requests
        ),
        MESSAGES,
    ),
    "batch": (batch, BATCHES),
}
