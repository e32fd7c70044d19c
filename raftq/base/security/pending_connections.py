"""Tracks a port's unauthenticated connections, and chooses which to evict when the port is full.

A full port closes one of them instead of refusing a new connection, so idle sockets lock no client
out. Connections are grouped by remote host and stage, and the oldest of the largest group is
evicted. A flood therefore displaces itself, even if it shares its address with real users.
"""

from collections import Counter
from enum import Enum, auto
from typing import Final, Generic, TypeVar

Connection = TypeVar("Connection")

SMALL_PORT_CONNECTIONS: Final = 64
"""The limit of the admin port, and twice that of the peer port, when descriptors are scarce."""
_SMALL_PORT_CONNECTIONS_MAX: Final = 1_024


class Stage(Enum):
    """How far a connection's handshake has progressed."""

    SILENT = auto()
    TLS = auto()
    REQUEST = auto()
    LOGIN = auto()
    ANSWERED = auto()


class PendingConnections(Generic[Connection]):
    """The caller decides when the port is full, and closes what `evict` returns."""

    def __init__(self) -> None:
        self._groups: dict[tuple[str, Stage], dict[Connection, None]] = {}
        self._keys: dict[Connection, tuple[str, Stage]] = {}
        self.refused: Counter[str] = Counter(evicted=0, timeout=0, invalid=0)
        """Connections that the port has closed, by reason. The caller adds all but "evicted"."""

    def __len__(self) -> int:
        return len(self._keys)

    def __contains__(self, connection: Connection) -> bool:
        return connection in self._keys

    def add(self, connection: Connection, address: object, stage: Stage = Stage.SILENT) -> None:
        """`address` is the remote host, or a socket address."""
        self.discard(connection)
        key = self._keys[connection] = (str(address[0] if isinstance(address, tuple) else address), stage)
        self._groups.setdefault(key, {})[connection] = None

    def advance(self, connection: Connection, stage: Stage) -> None:
        """Move a connection to a later stage, if it is still pending."""
        key = self._keys.get(connection)
        if key is not None and key[1].value < stage.value:
            self.add(connection, key[0], stage)

    def discard(self, connection: Connection) -> None:
        key = self._keys.pop(connection, None)
        if key is not None:
            del self._groups[key][connection]
            if not self._groups[key]:
                del self._groups[key]

    def evict(self, *, keep: int) -> list[Connection]:
        """Remove and return connections until at most `keep` are left."""
        evicted = []
        while len(self._keys) > max(keep, 0):
            evicted.append(next(iter(max(self._groups.values(), key=len))))
            self.discard(evicted[-1])
        self.refused["evicted"] += len(evicted)
        return evicted


def small_port_limit(open_files: int) -> int:
    """The admin port's connection limit, in a process that may open `open_files` files."""
    return min(max(open_files // 64, SMALL_PORT_CONNECTIONS), _SMALL_PORT_CONNECTIONS_MAX)
