"""Encodes and decodes the handshakes of the client and peer ports, which are CBOR maps.

Client port   HELLO         {magic, versions, features, client, user?, act_as?, scram?, host?, pid?,
                             program?, name?, serial?}
              CHALLENGE     {magic, scram?}: a secured node wants another HELLO with the next SCRAM message
              WELCOME       {version, features, cluster, node, limits, scram?}
Peer port     PEER_HELLO    {magic, versions, features, cluster, node, incarnation, boot, floor?}
              PEER_WELCOME  the same, with `version` instead of `versions`

Between members, both peer frames add the fields of `DirectoryLineage`: {run, history, expects?, seen?,
linked, probe}. They expose a copied data directory (`raftq.log.host.copy_guard`). A generation is [run, number], a
process id and a counter; `history` holds them as pairs of little-endian u64.

`padding` is a byte string of zeros in both peer frames (`raftq.log.host.transport.path_probes`). It is empty in a
frame that need not test the path, and absent if the sender never pads.

`floor` is the highest floor of a restore that the sender knows (`raftq.base.jumps`), from feature level 10.

`magic` is the bytes "raftq", or "raftq-peer" between peers, so each port refuses the other's users.
`versions` lists the caller's protocol versions; the reply names the highest that both support.
`features` are names, and each side uses only those that both listed. `cluster` is 16 bytes, big-endian, and
`incarnation` is the id of a data directory. `limits` has the largest frame and the most requests in flight.

An incompatible caller gets an ERROR frame (UnsupportedVersion, ClusterMismatch, ...), and the
connection is closed. Users of this module check that the cluster and node are the expected ones.

The feature "level-N" names the highest level of replicated behavior that a node supports, so that nodes can agree on
one during an upgrade.

Operators know a client by the `name` that it was given, or else by its program, host and process. A name is the
client's own claim. It grants nothing, and need not be unique.
"""

import re
from collections.abc import Iterable, Sequence
from struct import Struct
from typing import Any, Final, NamedTuple

from raftq.base.ids import ClusterId, NodeIncarnation
from raftq.base.jumps import LAST_FLOOR
from raftq.base.limits import MAX_FRAME_BYTES, MAX_FRAME_BYTES_BEFORE_AUTH, MAX_NODE_NAME, MAX_STREAMS
from raftq.base.wire import cbor
from raftq.base.wire.frames import PROTOCOL_VERSION
from raftq.errors import InvalidArgument, ProtocolError, UnsupportedVersion
from raftq.version import RELEASE_FEATURE

NAME_LENGTH_MAX: Final = 128
_HOST_LENGTH_MAX: Final = 64
_PROGRAM_LENGTH_MAX: Final = 48

MAGIC: Final = b"raftq"
PEER_MAGIC: Final = b"raftq-peer"
VERSIONS: Final = (PROTOCOL_VERSION,)
LIMITS: Final = {"frame_bytes": MAX_FRAME_BYTES, "streams": MAX_STREAMS}
FORWARDED_REPLIES: Final = "detours"
"""The feature of clients that accept the FORWARDED_REPLY flag (`frames.py`)."""
SKIPPED: Final = "skipped"
"""The feature of nodes with the operation `skipped_offsets`, and of clients that accept NOTHING_SKIPPED."""
REMOVED: Final = "removed"
"""The feature of clients that accept the removed offsets in a BATCHES (`read_requests.py`)."""
SPARSE: Final = "sparse"
"""The feature of nodes that accept `omits_removed` in a READ."""
ARRIVAL: Final = "arrival"
"""The feature of nodes that accept `arrive_by` in a CONTROL request (`arrival_deadline.py`)."""
GROWTH: Final = "growth"
"""The feature of clients whose consumers notice partitions that are added to a queue."""

PLACEMENT: Final = "placement"
"""The feature of clients that follow partitions to other groups."""

ALERTS: Final = "alerts"
"""The feature of clients that check their other connections when a node pings them."""

PREFETCH: Final = "prefetch"
"""The feature of nodes that accept the prefetch flag of a RECEIVE."""

FAILURES: Final = "failures"
"""The feature of nodes that accept the failures flag of a RECEIVE."""

CREDIT: Final = "credit"
"""The feature of nodes that serve delivering receives before notify-only ones, and pass unused READYs on."""

PROGRESS: Final = "progress"
"""The feature of nodes that send progress reports (`progress_reports.py`), and of clients that accept them."""

ROOM: Final = "room"
"""The feature of nodes with the operation `wait_for_room`, by which a sender waits out an overload."""

CANCELS: Final = "cancels"
"""The feature of clients that cancel a request whose wait for the node's memory would do harm."""

ROUTES: Final = "routes"
"""The feature of clients that take the `stream` field of a PONG as the checksum of the node's routes."""

FILTERS: Final = "filters"
"""The feature of clients that never copy a subscription without its filter."""

LEVELS: Final = "levels"
"""The feature of clients whose replays stop at a feature level that they do not know."""

RELEASE: Final = RELEASE_FEATURE
"""The feature of nodes and clients of release 0.10.0 and later."""

LOGIN: Final = "scram-sha-256"
"""The feature of clients that have credentials."""

RUNS_MAX: Final = 24
"""The most generations in a data directory's history."""

_GENERATION: Final = Struct("<QQ")
_SCRAM_LENGTH_MAX: Final = 1_024
_NAMES_MAX: Final = 32
_NAME_LENGTH_MAX: Final = 128
_CLUSTER_BYTES: Final = 16
_DEPTH_MAX: Final = 2
"""Lower than elsewhere, because these maps come from unauthenticated peers."""


class ClientIdentity(NamedTuple):
    """Who a client claims to be. All its connections have the same."""

    name: str
    process: str
    """Its program, host and pid, or else its address."""
    serial: int
    """Tells the clients of one process apart; 0 if it does not number them."""


def check_client_name(name: object) -> str:
    """Return the name that a program has given its client. Raises: InvalidArgument."""
    if not (isinstance(name, str) and name.strip() and len(name) <= NAME_LENGTH_MAX and name.isprintable()):
        raise InvalidArgument(f"name must be a text of 1 to {NAME_LENGTH_MAX} printable characters, not {name!r:.100}")
    return name


def printable_name(name: str) -> str:
    """A name ends up in terminals and logs, where a control character would act."""
    return "".join(each if each.isprintable() else "?" for each in name[:NAME_LENGTH_MAX])


def printable_host(host: str) -> str:
    return printable_name(host[:_HOST_LENGTH_MAX])


def printable_program(program: str) -> str:
    return printable_name(program[:_PROGRAM_LENGTH_MAX])


def describe_process(*, program: str | None, host: str, pid: int) -> str:
    """The name of a client that was given none."""
    place = f"{printable_host(host)} (pid {pid})"
    return f"{printable_program(program)} on {place}" if program else place


class Hello(NamedTuple):
    """A client introduces itself; `client` is free text for logs. The fields from `host` on are only for operators.

    `serial` tells the clients of one process apart. A node ignores the fields that it does not know.
    """

    versions: tuple[int, ...]
    features: tuple[str, ...]
    client: str
    user: str | None = None
    act_as: str | None = None
    scram: str | None = None
    host: str | None = None
    pid: int | None = None
    program: str | None = None
    name: str | None = None
    serial: int = 0


class Welcome(NamedTuple):
    """The node introduces itself."""

    version: int
    features: tuple[str, ...]
    cluster: ClusterId
    node: str
    limits: dict[str, int]
    scram: str | None = None


class DirectoryGeneration(NamedTuple):
    """A state of a data directory: the process that wrote it, and a number that only rises."""

    run: int
    number: int


class ExpectedMember(NamedTuple):
    """The member that the sender of a handshake expects the receiver to be."""

    node: str
    host: str
    port: int
    incarnation: NodeIncarnation


class DirectoryLineage(NamedTuple):
    """The data that distinguishes a member from a copy of its directory (`raftq.log.host.copy_guard`)."""

    run: int
    """The id of the sender's process."""
    history: tuple[DirectoryGeneration, ...]
    expects: ExpectedMember | None = None
    seen: DirectoryGeneration | None = None
    """The last generation that the expected member announced to the sender."""
    linked: int = 0
    """The process of the expected member that the sender is linked to; 0 for none."""
    is_probe: bool = False
    """The connection ends after the handshake."""


class PeerHello(NamedTuple):
    """A node introduces itself to another. `boot` is the operating system's boot id.

    `cluster` is 0 for a node that does not belong to any yet.
    """

    versions: tuple[int, ...]
    features: tuple[str, ...]
    cluster: ClusterId
    node: str
    incarnation: NodeIncarnation
    boot: int
    lineage: DirectoryLineage | None = None
    padding_bytes: int | None = None
    floor: int = 0


class PeerWelcome(NamedTuple):
    """The other node's response to a `PeerHello`."""

    version: int
    features: tuple[str, ...]
    cluster: ClusterId
    node: str
    incarnation: NodeIncarnation
    boot: int
    lineage: DirectoryLineage | None = None
    padding_bytes: int | None = None
    floor: int = 0


def choose_version(theirs: Sequence[int]) -> int:
    """The highest protocol version that both sides speak.

    Raises: UnsupportedVersion.
    """
    common = [version for version in VERSIONS if version in theirs]
    if not common:
        raise UnsupportedVersion(f"the other side speaks protocol versions {list(theirs)}, this one {list(VERSIONS)}")
    return max(common)


def encode_hello(hello: Hello) -> bytes:
    values: dict[str, Any] = {
        "magic": MAGIC,
        "versions": list(hello.versions),
        "features": list(hello.features),
        "client": hello.client,
    }
    if hello.host is not None:
        values["host"] = printable_host(hello.host)
    if hello.pid is not None:
        values["pid"] = hello.pid
    if hello.program:
        values["program"] = printable_program(hello.program)
    if hello.serial:
        values["serial"] = hello.serial
    return cbor.encode(values | _given(user=hello.user, act_as=hello.act_as, scram=hello.scram, name=hello.name))


def _given(**fields: str | None) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if value is not None}


def decode_hello(body: memoryview | bytes) -> Hello:
    fields = _HandshakeFields(body, MAGIC)
    host = fields.optional("host")
    program = fields.optional("program")
    name = fields.optional("name")
    return Hello(
        fields.versions(),
        fields.names("features"),
        fields.text("client"),
        fields.optional("user"),
        fields.optional("act_as"),
        fields.optional("scram", _SCRAM_LENGTH_MAX),
        host=host and printable_host(host),
        pid=fields.number("pid") if "pid" in fields.values else None,
        program=program and printable_program(program),
        name=name and printable_name(name),
        serial=fields.number("serial") if "serial" in fields.values else 0,
    )


def encode_challenge(scram: str | None) -> bytes:
    return cbor.encode({"magic": MAGIC, **_given(scram=scram)})


def decode_challenge(body: memoryview | bytes) -> str | None:
    return _HandshakeFields(body, MAGIC).optional("scram", _SCRAM_LENGTH_MAX)


def encode_welcome(welcome: Welcome) -> bytes:
    return cbor.encode(
        {
            "magic": MAGIC,
            "version": welcome.version,
            "features": list(welcome.features),
            "cluster": welcome.cluster.to_bytes(_CLUSTER_BYTES, "big"),
            "node": welcome.node,
            "limits": welcome.limits,
            **_given(scram=welcome.scram),
        }
    )


def decode_welcome(body: memoryview | bytes) -> Welcome:
    fields = _HandshakeFields(body, MAGIC)
    limits = fields.values.get("limits")
    if type(limits) is not dict or not all(type(value) is int for value in limits.values()):
        raise ProtocolError("a handshake has no limits")
    return Welcome(
        fields.version(),
        fields.names("features"),
        fields.cluster(),
        fields.text("node", MAX_NODE_NAME),
        limits,
        fields.optional("scram", _SCRAM_LENGTH_MAX),
    )


def encode_peer_hello(hello: PeerHello) -> bytes:
    return cbor.encode({"versions": list(hello.versions)} | _peer(hello))


def decode_peer_hello(body: memoryview | bytes) -> PeerHello:
    fields = _HandshakeFields(body, PEER_MAGIC)
    return PeerHello(
        fields.versions(),
        fields.names("features"),
        fields.cluster(),
        fields.text("node", MAX_NODE_NAME),
        NodeIncarnation(fields.number("incarnation")),
        fields.number("boot"),
        _lineage(fields),
        fields.padding_bytes(),
        fields.floor(),
    )


def encode_peer_welcome(welcome: PeerWelcome) -> bytes:
    return cbor.encode({"version": welcome.version} | _peer(welcome))


def decode_peer_welcome(body: memoryview | bytes) -> PeerWelcome:
    fields = _HandshakeFields(body, PEER_MAGIC)
    return PeerWelcome(
        fields.version(),
        fields.names("features"),
        fields.cluster(),
        fields.text("node", MAX_NODE_NAME),
        NodeIncarnation(fields.number("incarnation")),
        fields.number("boot"),
        _lineage(fields),
        fields.padding_bytes(),
        fields.floor(),
    )


def _peer(side: PeerHello | PeerWelcome) -> dict[str, Any]:
    return {
        "magic": PEER_MAGIC,
        "features": list(side.features),
        "cluster": side.cluster.to_bytes(_CLUSTER_BYTES, "big"),
        "node": side.node,
        "incarnation": side.incarnation,
        "boot": side.boot,
        **(_lineage_fields(side.lineage) if side.lineage else {}),
        **({} if side.padding_bytes is None else {"padding": bytes(side.padding_bytes)}),
        **({"floor": side.floor} if side.floor else {}),
    }


def _lineage_fields(lineage: DirectoryLineage) -> dict[str, Any]:
    optional = {"expects": lineage.expects, "seen": lineage.seen}
    return {
        "run": lineage.run,
        "history": pack_history(lineage.history),
        "linked": lineage.linked,
        "probe": lineage.is_probe,
        **{name: list(value) for name, value in optional.items() if value is not None},
    }


def _lineage(fields: "_HandshakeFields") -> DirectoryLineage | None:
    values = fields.values
    if "run" not in values:
        return None
    expects = values.get("expects")
    if expects is not None and (type(expects) is not list or list(map(type, expects)) != [str, str, int, int]):
        raise ProtocolError("`expects` of a handshake must be a name, host, port and incarnation")
    return DirectoryLineage(
        fields.number("run"),
        unpack_history(values.get("history")),
        ExpectedMember(*expects) if expects else None,
        decode_generation(values["seen"]) if "seen" in values else None,
        fields.number("linked"),
        values.get("probe") is True,
    )


def pack_history(history: Sequence[DirectoryGeneration]) -> bytes:
    return b"".join(_GENERATION.pack(*generation) for generation in history)


def unpack_history(data: object) -> tuple[DirectoryGeneration, ...]:
    """Decode a data directory's list of generations. Raises: ProtocolError."""
    size = _GENERATION.size
    if type(data) is not bytes or len(data) % size or len(data) > RUNS_MAX * size:
        raise ProtocolError(f"a history holds at most {RUNS_MAX} generations of {size} bytes")
    return tuple(DirectoryGeneration(*pair) for pair in _GENERATION.iter_unpack(data))


def decode_generation(pair: object) -> DirectoryGeneration:
    """Decode a generation from its pair [run, number]. Raises: ProtocolError."""
    if type(pair) is not list or [type(n) is int and 0 <= n < 1 << 64 for n in pair] != [True] * 2:
        raise ProtocolError("a generation is a pair of unsigned 64-bit numbers")
    return DirectoryGeneration(*pair)


class _HandshakeFields:
    """The fields of one handshake map, validated on access. Unknown fields are ignored."""

    __slots__ = ("values",)

    def __init__(self, body: memoryview | bytes, magic: bytes) -> None:
        self.values = cbor.decode(body, max_bytes=MAX_FRAME_BYTES_BEFORE_AUTH, max_depth=_DEPTH_MAX)
        if self.values.get("magic") != magic:
            raise ProtocolError(f"a handshake without the magic {magic!r}: is this the right port?")

    def text(self, name: str, longest: int = _NAME_LENGTH_MAX) -> str:
        value = self.values.get(name)
        if type(value) is not str or len(value) > longest:
            raise ProtocolError(f"a handshake needs {name}, a text of at most {longest} characters")
        return value

    def optional(self, name: str, longest: int = _NAME_LENGTH_MAX) -> str | None:
        return self.text(name, longest) if name in self.values else None

    def number(self, name: str) -> int:
        value = self.values.get(name)
        if type(value) is not int or value < 0:
            raise ProtocolError(f"a handshake needs the number {name}")
        return value

    def padding_bytes(self) -> int | None:
        if "padding" not in self.values:
            return None
        padding = self.values["padding"]
        if type(padding) is not bytes:
            raise ProtocolError("the padding of a handshake must be a byte string")
        return len(padding)

    def floor(self) -> int:
        floor = self.number("floor") if "floor" in self.values else 0
        if floor > LAST_FLOOR:
            raise ProtocolError(f"the floor of a handshake is at most {LAST_FLOOR}")
        return floor

    def version(self) -> int:
        version = self.number("version")
        if version not in VERSIONS:
            raise UnsupportedVersion(f"the other side chose protocol version {version}, which was not offered")
        return version

    def versions(self) -> tuple[int, ...]:
        versions = self.values.get("versions")
        if (
            type(versions) is not list
            or not 1 <= len(versions) <= _NAMES_MAX
            or not all(type(version) is int for version in versions)
        ):
            raise ProtocolError("a handshake names no versions")
        return tuple(versions)

    def names(self, name: str) -> tuple[str, ...]:
        names = self.values.get(name)
        if (
            type(names) is not list
            or len(names) > _NAMES_MAX
            or not all(type(each) is str and len(each) <= _NAME_LENGTH_MAX for each in names)
        ):
            raise ProtocolError(f"a handshake needs {name}, a list of short texts")
        return tuple(names)

    def cluster(self) -> ClusterId:
        cluster = self.values.get("cluster")
        if type(cluster) is not bytes or len(cluster) != _CLUSTER_BYTES:
            raise ProtocolError("a handshake needs cluster, 16 bytes")
        return ClusterId(int.from_bytes(cluster, "big"))


def level_feature(level: int) -> str:
    return f"level-{level}"


def level_of(features: Iterable[str]) -> int:
    """Return the highest level among a peer's features. A peer that names none supports level 1."""
    matches = (re.fullmatch(r"level-([1-9][0-9]*)", feature) for feature in features)
    return max((int(match[1]) for match in matches if match), default=1)
