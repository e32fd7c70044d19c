"""Runs pysyncobj's consensus on an injected clock, randomness and transport, in memory only.

`replica.py` uses it to replicate the node status table.

pysyncobj reaches its environment through globals of its `syncobj` module. Each engine executes a
private, unmodified copy of that module and replaces those globals. An application's own use of
pysyncobj is thus unaffected, each engine has its own clock, and files, sleep and pickle are absent.

Rules

1. The library starts no thread, opens nothing, and runs only when called.
2. Node ids are integers: the library iterates sets of them, and the order of a set of str would
   differ between processes.
3. Only `StatusTable` commands are applied. The library's own commands load pickles, and are ignored.
4. After any exception, including for an inconsistent log, the caller must discard the engine.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from importlib import import_module
from importlib.util import find_spec, module_from_spec
from logging import Logger
from types import ModuleType, SimpleNamespace
from typing import Any, Final

from raftq.base.limits import KIB, MIB
from raftq.base.wire import cbor
from raftq.broker.presence.status_table import StatusTable

SECOND: Final = 1_000_000

APPEND_SECONDS: Final = 0.5
"""The leader's heartbeat interval. New entries are sent at once."""

ELECTION_SECONDS: Final = (1.6, 3.2)
"""pysyncobj requires more than three times the heartbeat interval."""

FALLBACK_SECONDS: Final = 3.0

BATCH_BYTES: Final = 64 * KIB
LOG_ENTRIES: Final = 500
"""The log is compacted beyond this length. A follower that is further behind gets a snapshot."""

LOG_ENTRIES_MAX: Final = 4 * LOG_ENTRIES
SNAPSHOT_BYTES_MAX: Final = 16 * MIB

_REGULAR: Final = b"\x00"
_RANDOM_STEPS: Final = 1 << 53


class SyncObjEngine:
    """One pysyncobj instance on one node. `send` sends a message to another node."""

    def __init__(
        self,
        me: str,
        members: Sequence[str],
        table: StatusTable,
        *,
        monotonic: Callable[[], int],
        random_below: Callable[[int], int],
        send: Callable[[str, dict[str, Any]], None],
    ) -> None:
        snapshots = _Snapshots(table)
        library = _private_copy(monotonic, random_below, snapshots)
        nodes = {name: library.Node(number) for number, name in enumerate(members)}
        self._others = {name: node for name, node in nodes.items() if name != me}
        self._names = {node: name for name, node in nodes.items()}
        self._linked: frozenset[str] = frozenset()
        self._transport = _Transport(lambda node, message: send(self._names[node], message))
        self._object = library.SyncObj(
            nodes[me],
            list(self._others.values()),
            conf=library.SyncObjConf(
                autoTick=False,
                appendEntriesUseBatch=False,
                appendEntriesPeriod=APPEND_SECONDS,
                raftMinTimeout=ELECTION_SECONDS[0],
                raftMaxTimeout=ELECTION_SECONDS[1],
                leaderFallbackTimeout=FALLBACK_SECONDS,
                appendEntriesBatchSizeBytes=BATCH_BYTES,
                logCompactionMinEntries=LOG_ENTRIES,
            ),
            transport=self._transport,
        )

        def apply(command: bytes) -> None:
            if command.startswith(_REGULAR):
                table.apply(command[1:])

        # Override the library's private apply method, which would load a pickle.
        vars(self._object)["_SyncObj__doApplyCommand"] = apply
        self._log = snapshots.log = vars(self._object)["_SyncObj__raftLog"]

    def tick(self, linked: Iterable[str]) -> None:
        """Run the library's timers. `linked` are the nodes that are connected now."""
        now = frozenset(linked) & self._others.keys()
        if now != self._linked:
            for name, node in self._others.items():
                if name in now and name not in self._linked:
                    self._transport.connected(node)
                elif name not in now and name in self._linked:
                    self._transport.disconnected(node)
            self._linked = now
        self._object.doTick(0.0)
        self._check()

    def receive(self, name: str, message: Mapping[str, Any]) -> None:
        """Handle a peer's message that `wire.presence_messages` has validated."""
        self._transport.receive(self._others[name], message)
        self._check()
        self._object.doTick(0.0)

    def _check(self) -> None:
        """Refuse an inconsistent log: a gap in its indexes would make a tick loop endlessly."""
        first, last, length = self._log[0][1], self._log[-1][1], len(self._log)
        if last - first + 1 != length or length > LOG_ENTRIES_MAX:
            raise ValueError(f"the log has {length} entries, from {first} to {last}")
        if self._object.raftCommitIndex < first:
            raise ValueError(f"the commit index is before the first entry, {first}")

    @property
    def leader(self) -> str | None:
        """The table's leader, as far as this node knows."""
        found = self._object._getLeader()  # noqa: SLF001 - the library has no public accessor.
        return None if found is None else self._names[found]

    def propose(self, command: bytes) -> None:
        """Replicate a command if this node is the table's leader. It may be lost."""
        self._object._applyCommand(_REGULAR + command, None)  # noqa: SLF001 - as above.
        self._object.doTick(0.0)


class _Transport:
    """pysyncobj's transport interface, over the node's peer links."""

    ready = True

    def __init__(self, send: Callable[[Any, dict[str, Any]], None]) -> None:
        self._send = send
        self.connected: Callable[[Any], None]
        self.disconnected: Callable[[Any], None]
        self.receive: Callable[[Any, Mapping[str, Any]], None]

    def send(self, node: Any, message: dict[str, Any]) -> bool:
        self._send(node, message)
        return True

    # The names below are the library's.

    def setOnNodeConnectedCallback(self, callback: Callable[[Any], None]) -> None:  # noqa: N802
        self.connected = callback

    def setOnNodeDisconnectedCallback(self, callback: Callable[[Any], None]) -> None:  # noqa: N802
        self.disconnected = callback

    def setOnMessageReceivedCallback(  # noqa: N802
        self, callback: Callable[[Any, Mapping[str, Any]], None]
    ) -> None:
        self.receive = callback

    def _not_offered(self, *_: object) -> None:
        """Read-only nodes and admin commands are not supported."""

    setOnReadonlyNodeConnectedCallback = _not_offered  # noqa: N815
    setOnReadonlyNodeDisconnectedCallback = _not_offered  # noqa: N815
    setOnUtilityMessageCallback = _not_offered  # noqa: N815


class _Snapshots:
    """Replaces pysyncobj's serializer. The live table serves as the snapshot.

    The table may be ahead of the snapshot's index; the entries after that index are applied again.
    """

    def __init__(self, table: StatusTable) -> None:
        self.log: Any = None
        self._table = table
        self._cut_at: int | None = None
        self._sent: dict[Any, tuple[bytes, int]] = {}
        self._arriving = b""
        self._last_entries: tuple[Any, Any] = (None, None)

    def serialize(self, _state: object, index: int) -> None:
        """Allow the log to be compacted up to this index."""
        self._cut_at = index

    def checkSerializing(self) -> tuple[int, int | None]:  # noqa: N802 - the library's name.
        """The library's status code and the index: 2 for success, 0 for nothing to do."""
        cut_at, self._cut_at = self._cut_at, None
        return (0, None) if cut_at is None else (2, cut_at)

    def getTransmissionData(self, node: Any) -> tuple[bytes, bool, bool]:  # noqa: N802 - as above.
        """The next chunk for a node: its bytes, whether it is the first, and whether the last."""
        if node not in self._sent:
            entries = [list(entry) for entry in self.log[:2]]
            whole = {"entries": entries, "commands": list(self._table.snapshot())}
            self._sent[node] = cbor.encode(whole, max_bytes=SNAPSHOT_BYTES_MAX), 0
        data, begin = self._sent.pop(node)
        end = begin + BATCH_BYTES
        if end < len(data):
            self._sent[node] = data, end
        return data[begin:end], begin == 0, end >= len(data)

    def cancelTransmisstion(self, node: Any) -> None:  # noqa: N802 - as above, as it is spelt there.
        self._sent.pop(node, None)

    def setTransmissionData(self, chunk: tuple[bytes, bool, bool]) -> bool:  # noqa: N802 - as above.
        """Take a chunk, and return whether the snapshot is now complete and applied."""
        data, is_first, is_last = chunk
        if not is_first and not self._arriving:
            return False  # The first chunk went to an engine that was since discarded.
        self._arriving = data if is_first else self._arriving + data
        if not is_last:
            return False
        whole = cbor.decode(self._arriving, max_bytes=SNAPSHOT_BYTES_MAX)
        self._arriving = b""
        before, last = (tuple(entry) for entry in whole["entries"])
        if last[1] != before[1] + 1:
            raise ValueError("a snapshot's entries are not consecutive")
        for command in whole["commands"]:
            self._table.apply(command)
        self._last_entries = last, before
        return True

    def deserialize(self) -> tuple[None, Any, Any, None]:
        """The log's new start in pysyncobj's form: no state, the last entry and the one before."""
        return None, *self._last_entries, None


def prepare() -> None:
    """Import pysyncobj ahead of time, because that would stall a serving node for 0.1 s."""
    import_module("pysyncobj")


def _private_copy(
    monotonic: Callable[[], int], random_below: Callable[[int], int], snapshots: _Snapshots
) -> ModuleType:
    """A private copy of pysyncobj's module, with its environment replaced."""
    spec = find_spec("pysyncobj.syncobj")
    assert spec is not None, "a dependency is installed"
    assert spec.loader is not None
    library = module_from_spec(spec)
    spec.loader.exec_module(library)
    # It logs harmless events as critical. Its real logger may be in use by the application.
    silent = Logger("pysyncobj")  # noqa: LOG001 - see above.
    silent.disabled = True
    vars(library).update(
        monotonicTime=lambda: monotonic() / SECOND,
        random=SimpleNamespace(random=lambda: random_below(_RANDOM_STEPS) / _RANDOM_STEPS),
        Serializer=lambda *_: snapshots,
        createPoller=lambda _: SimpleNamespace(poll=lambda _: None),
        globalDnsResolver=lambda: SimpleNamespace(setTimeouts=lambda *_: None, setPreferredAddrFamily=lambda _: None),
        PIPE_NOTIFIER_ENABLED=False,
        logger=silent,
        os=None,
        pickle=None,
        time=None,
    )
    return library
