"""MOVE and OPEN_GUEST: the commands that move a partition to another group, or maintain a standby copy of it.

`raftq.broker.queue.moving` describes the protocol, and applies them. A guest is a proxy for a client's session in a
partition that has moved. A generation is one checkpoint of a standby.
"""

from typing import NamedTuple

from raftq.base.ids import PartitionNumber, QueueId, SessionId
from raftq.base.limits import FORMAT_VERSION, MAX_REASON_BYTES, TIMESTAMP_US_MAX
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.layout import exactly, packed, unpacked
from raftq.errors import ProtocolError

FENCE, UNFENCE, DEPART = range(3)
"""The actions of the source."""
BEGIN, BATCHES, STATE, LOAD, VERIFY, ACTIVATE, ABORT = range(3, 10)
"""The actions of the target. The source uses LOAD too, before UNFENCE."""
FORGET = 10
"""Remove the record of a partition that has left, after its queue was deleted."""
FOLLOW, STAGE, PREPARE, SAVE, CONFIRM = range(11, 16)
"""The actions of a standby, which also uses BATCHES and ACTIVATE. Their fields are:

             origin                   stream                      position
    FOLLOW   committed generation     queue id on the primary
    BATCHES  offset of the last one   its checksum on the primary
    STAGE    base of the body's delta generation                  as in STATE
    SAVE     committed generation     generation                  1 to compare with the committed state
    CONFIRM  committed generation
    ACTIVATE promoted generation + 1

The body of SAVE is `StandbyGeneration.arrived`.
"""


class Move(NamedTuple):
    """One step of a move. BATCHES precedes the imported batches in its entry. STATE has state data as its body."""

    action: int
    queue: QueueId
    partition: PartitionNumber
    move: int
    is_external: bool = False
    """The other side is another cluster."""
    origin: int = 0
    """FENCE: identifies this group in the ids of guest sessions."""
    stream: int = 0
    """STATE, LOAD and VERIFY: identifies one encoding of the state. Replicas encode it differently.
    DEPART and ACTIVATE: `totals`."""
    position: int = 0
    """STATE: where its data belongs in that encoding. ACTIVATE and UNFENCE: `floor`."""
    shift: int = 0
    """LOAD and VERIFY: the target's log time less the source's."""
    destination: str = ""
    """DEPART to another cluster: its name, for error messages."""

    @property
    def key(self) -> tuple[QueueId, PartitionNumber]:
        """The partition's key in `QueueGroupState.partitions` and `QueueGroupState.transits`."""
        return self.queue, self.partition

    @property
    def is_promotion(self) -> bool:
        return self.action == ACTIVATE and bool(self.origin)

    @property
    def floor(self) -> int:
        """The offset to which the partition jumps as it opens, if its history has gone back; otherwise 0."""
        return self.position if self.action in (ACTIVATE, UNFENCE) else 0

    @property
    def totals(self) -> int:
        """For audits, the `totals_digest` of the state that leaves or arrives; 0 if unknown."""
        return self.stream if self.action in (DEPART, ACTIVATE) else 0


def encode_move(command: Move) -> bytes:
    action, queue, partition, move, is_external, *numbers, destination = command
    fields = (action, is_external, queue, partition, move, *numbers)
    text = command.destination.encode()[:MAX_REASON_BYTES] if destination else b""
    return packed(layout.MOVE_STRUCT, layout.MOVE, FORMAT_VERSION, *fields) + text


def read_move(header: bytes) -> Move:
    """Decode a MOVE. Raises: ProtocolError."""
    _, _, action, external, queue, partition, move, origin, stream, position, shift = unpacked(
        layout.MOVE_STRUCT, header
    )
    text = header[layout.MOVE_STRUCT.size :]
    if action > CONFIRM or len(text) > MAX_REASON_BYTES or abs(shift) > TIMESTAMP_US_MAX:
        raise ProtocolError("a MOVE has an unknown action, or a value that is out of range")
    where = (QueueId(queue), PartitionNumber(partition), move, bool(external))
    return Move(action, *where, origin, stream, position, shift, text.decode(errors="replace"))


class OpenGuest(NamedTuple):
    """Open the guest of another group's session in one partition, or raise its connection number."""

    queue: QueueId
    partition: PartitionNumber
    origin: int
    session: SessionId
    attachment: int
    owner: int


def encode_open_guest(command: OpenGuest) -> bytes:
    return packed(layout.OPEN_GUEST_STRUCT, layout.OPEN_GUEST, FORMAT_VERSION, *command)


def read_open_guest(header: bytes) -> OpenGuest:
    """Decode an OPEN_GUEST. Raises: ProtocolError."""
    return OpenGuest._make(exactly(layout.OPEN_GUEST_STRUCT, header)[2:])
