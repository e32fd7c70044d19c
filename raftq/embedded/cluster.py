"""The public `Cluster`: several real nodes on the loopback interface, for tests and experiments."""

from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from raftq.base.env import Clock
from raftq.base.env.entropy import RealEntropy
from raftq.base.env.network import RealNetwork
from raftq.base.text.parsing import Duration, parse_path
from raftq.client.transport.url import default_admin_password
from raftq.embedded.address import format_address, free_addresses, reserve_given_port
from raftq.embedded.lifecycle import READY_SECONDS, Lifecycle, wait_until_ready
from raftq.embedded.node import BlockingNode, Node, RunIn
from raftq.errors import InvalidArgument

if TYPE_CHECKING:
    from raftq.client.blocking import Client


class BlockingCluster(Protocol):
    """The type of a `Cluster` inside `with`."""

    data: Path
    names: tuple[str, ...]
    nodes: dict[str, BlockingNode]
    url: str

    def client(self, **options: Any) -> "Client": ...
    def ready(self, *, seconds: Duration | None = ...) -> None: ...
    def not_ready(self) -> list[str]: ...
    def start_node(self, name: str) -> BlockingNode: ...
    def stop_node(self, name: str) -> None: ...
    def kill_node(self, name: str) -> None: ...
    def stop(self) -> None: ...


class Cluster(Lifecycle[BlockingCluster]):
    """A local cluster: `with Cluster(3, data="data") as cluster`, or `async with`.

    Inside `with`, methods block and `client()` returns a `raftq.Client`.

    Args:
        nodes: The number of nodes, 1 to 9. They are named n1, n2 and so on.
        data: The parent of the nodes' data directories. It can be reused.
        port: The client port of n1; the others follow. 0 picks free ports.
        groups: The number of queue groups in a new cluster. 0 is one per node.
        tls_cert: As for `Node`, like `tls_key` and `tls_ca`. It must be valid for 127.0.0.1.
        peer_tls_cert: As for `Node`, like `peer_tls_key` and `peer_tls_ca`.
        admin_password: As for `Node`. `client()` then logs in as `admin` by default.
        run_in: Where each node runs; see `Node`.
        clock: Replaces the system clock of every node, for tests.

    Raises:
        InvalidArgument: An argument is out of range.
    """

    _BLOCKING_METHODS = ("ready", "stop", "start_node", "stop_node")

    def __init__(
        self,
        nodes: int = 3,
        *,
        data: str | Path,
        port: int = 0,
        groups: int = 0,
        tls_cert: str | Path | None = None,
        tls_key: str | Path | None = None,
        tls_ca: str | Path | None = None,
        peer_tls_cert: str | Path | None = None,
        peer_tls_key: str | Path | None = None,
        peer_tls_ca: str | Path | None = None,
        admin_password: str | None = None,
        run_in: RunIn | None = None,
        clock: Clock | None = None,
    ) -> None:
        if not isinstance(nodes, int) or not 1 <= nodes <= 9:
            raise InvalidArgument(f"a local cluster has 1 to 9 nodes, not {nodes!r:.100}")
        self.data = parse_path(data)
        self.names = tuple(f"n{number}" for number in range(1, nodes + 1))
        self.nodes: dict[str, Node] = {}
        self._tls_cert, self._tls_key, self._tls_ca = tls_cert, tls_key, tls_ca
        self._peer_tls = peer_tls_cert, peer_tls_key, peer_tls_ca
        self._run_in = run_in
        self._admin_password = default_admin_password() if admin_password is None else admin_password
        self._clock = clock
        self._port = port
        self._groups = groups
        self._listen: dict[str, str] = {}
        self._members: dict[str, str] = {}
        # The ports stay reserved until `stop`, so that a node that is down finds them free again.
        self._reservations = ExitStack()
        self._stop_calls = 0
        """A start compares it before and after, because `stop` cannot find a node that is still starting."""

    @property
    def url(self) -> str:
        """The URL for clients."""
        if not self._listen:
            raise InvalidArgument("the cluster is not started; use `with Cluster(...) as cluster` or `async with`")
        scheme = "raftqs" if self._tls_cert else "raftq"
        return f"{scheme}://{','.join(self._listen[name] for name in self.names)}"

    def _client_options(self) -> dict[str, Any]:
        return {"tls_ca": self._tls_ca if self._tls_cert else None}

    async def start(self) -> None:
        """Start all nodes and wait until every group has a leader.

        Raises:
            InvalidArgument: A data directory or a port is unavailable.
            ClusterMismatch: A data directory belongs to another cluster.
            Corrupted: A data directory is damaged.
            NoQuorum: The cluster did not become ready in time.
        """
        stop_calls = self._stop_calls
        try:
            await self._pick_addresses()
            # Lower names dial higher ones, so in this order no connection is refused.
            for name in reversed(self.names):
                await type(self).start_node(self, name)
            self.nodes = {name: self.nodes[name] for name in self.names}
            if self._stop_calls != stop_calls:
                raise InvalidArgument("the cluster was stopped while it started")
            await type(self).ready(self)
        except BaseException:
            await type(self).stop(self)
            raise

    async def _pick_addresses(self) -> None:
        count = len(self.names)
        given = range(self._port, self._port + count) if self._port else ()
        for port in given:
            reserve_given_port(port, self._reservations)
        free = await free_addresses(RealNetwork(), RealEntropy(), 2 * count, reservations=self._reservations)
        for position, name in enumerate(self.names):
            own = free[position]._replace(port=given[position]) if given else free[position]
            self._listen[name] = format_address(own)
            self._members[name] = format_address(free[count + position])

    async def start_node(self, name: str) -> Node:
        """Start the node `name`, also after `stop_node` or `kill_node`. Raises as `start` does."""
        running = self.nodes.get(name)
        assert running is None or not running.is_running, f"{name} is running"
        node = Node(
            name,
            data=self.data / name,
            listen=self._listen[name],
            members=self._members,
            expected_members={},  # Each start picks new ports; stored ones take precedence.
            groups=self._groups,
            tls_cert=self._tls_cert,
            tls_key=self._tls_key,
            tls_ca=self._tls_ca,
            peer_tls_cert=self._peer_tls[0],
            peer_tls_key=self._peer_tls[1],
            peer_tls_ca=self._peer_tls[2],
            admin_password=self._admin_password,
            run_in=self._run_in,
            clock=self._clock,
        )
        if self._is_blocking:
            node._make_blocking()  # noqa: SLF001
        stop_calls = self._stop_calls
        try:
            await node.start()
        except OSError as error:
            raise InvalidArgument(
                f"node {name} cannot start: {error}; choose another data directory, or another port"
            ) from error
        self.nodes[name] = node
        if self._stop_calls != stop_calls:
            node.kill()
        return node

    async def stop_node(self, name: str) -> None:
        """Stop the node `name` gracefully, transferring its leaderships first."""
        await Node.stop(self.nodes[name])

    def kill_node(self, name: str) -> None:
        """Stop the node `name` at once, as if its process had been killed."""
        self.nodes[name].kill()

    async def ready(self, *, seconds: Duration | None = READY_SECONDS) -> None:
        """Wait up to `seconds` (None: without limit) until every running node is ready.

        Raises: NoQuorum, which names what is missing.
        """
        await wait_until_ready("the cluster", self.not_ready, seconds)

    def not_ready(self) -> list[str]:
        """What the running nodes are waiting for; empty when they are ready."""
        return [
            f"{node.name}: {reason}" for node in self.nodes.values() if node.is_running for reason in node.not_ready()
        ]

    async def stop(self) -> None:
        """Stop every node. A second call does nothing."""
        self._stop_calls += 1
        # Skip leadership transfers, because no node will remain to take over.
        for node in self.nodes.values():
            node.kill()
        self._reservations.close()
