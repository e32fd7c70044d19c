"""Runs a local cluster of node processes, which can be killed, paused and restarted.

`raftq dev`, the demo, benchmarks and tests use it:

    async with Processes(3, data=directory) as processes, processes.client() as client:
        processes.kill("n2")
        processes.start_node("n2")

Rules

1. Each node runs `python -m raftq node` in its own session, so Ctrl-C in a terminal reaches only
   the parent, which shuts the nodes down.
2. No node outlives this process, however it ends (`raftq/cli/framework/parent.py`).
3. A node appends its log to `DATA/NAME.log`, and keeps its data in `DATA/NAME`.
4. A node is ready when /health/ready says so. It is polled only after the child has reported its
   ports open, so that no other process can respond in its place.
5. A directory or port that is in use is refused before any log file is opened.
"""

import asyncio
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any, Final, NamedTuple, Self
from urllib.parse import quote

import msgspec

from raftq.base.env.entropy import RealEntropy
from raftq.base.env.network import RealNetwork
from raftq.base.env.tls.contexts import client_context
from raftq.client.client import AsyncClient
from raftq.embedded.address import Address, format_address, free_addresses, parse_address
from raftq.embedded.launcher import local_data
from raftq.errors import ConnectionFailed, InvalidArgument, NoQuorum

READY_SECONDS: Final = 30.0
STOP_SECONDS: Final = 15.0
_POLL_SECONDS: Final = 0.02
_RESPONSE_SECONDS: Final = 1.0
_PEER_PORTS: Final = 100
_ADMIN_PORTS: Final = 200
"""With a fixed client port, the offsets of the peer and admin ports."""


class NodeAddresses(NamedTuple):
    """Where one node listens."""

    clients: str
    peers: str
    admin: str


class Processes:
    """Nodes n1, n2, … as processes. Their client ports count up from `port`; 0 picks free ones.

    With `tls`, all ports use certificates that are kept in `DATA/tls`.
    With `admin_password`, the cluster is secured and its URLs log in as `admin`.
    `erase_within` is each node's `--erase-within`, in seconds.
    """

    def __init__(
        self,
        nodes: int = 3,
        *,
        data: str | Path,
        port: int = 0,
        groups: int = 0,
        log_level: str = "INFO",
        tls: bool = False,
        admin_password: str | None = None,
        erase_within: float | None = None,
    ) -> None:
        if not 1 <= nodes <= 9:
            raise InvalidArgument(f"a local cluster has 1 to 9 nodes, not {nodes}")
        self.data = Path(data).resolve()
        self.names = tuple(f"n{number}" for number in range(1, nodes + 1))
        self.addresses: dict[str, NodeAddresses] = {}
        self.tls_ca = self.data / "tls" / "ca.pem" if tls else None
        self._admin_password = admin_password
        login = f"admin:{quote(admin_password, safe='')}@" if admin_password else ""
        self._url_prefix = f"{'raftqs' if tls else 'raftq'}://{login}"
        self._port = port
        self._groups = groups
        self._log_level = log_level
        self._erasure_options = [] if erase_within is None else ["--erase-within", f"{erase_within:f}s"]
        self._running: dict[str, subprocess.Popen[bytes]] = {}
        self._listening: set[str] = set()
        self._log_begin: dict[str, int] = {}
        self._is_recovering = False
        """The cluster was recovered and has nodes yet to be replaced, so one node may be a quorum."""

    # --- Addresses -----------------------------------------------------------------------------

    @property
    def url(self) -> str:
        """The client URL that lists all nodes."""
        return f"{self._url_prefix}{','.join(self.addresses[name].clients for name in self.names)}"

    def url_of(self, name: str) -> str:
        """The client URL of one node."""
        return f"{self._url_prefix}{self.addresses[name].clients}"

    def client(self) -> AsyncClient:
        """A client of all nodes; enter it with `async with`."""
        return AsyncClient(self.url, tls_ca=self.tls_ca)

    def directory(self, name: str) -> Path:
        """A node's data directory."""
        return self.data / name

    def log_path(self, name: str) -> Path:
        """A node's log file."""
        return self.data / f"{name}.log"

    async def _choose_addresses(self, members: dict[str, Address]) -> None:
        """Choose each node's three addresses. Existing members keep the peer addresses that they have stored."""
        count = len(self.names)
        if self._port:
            rows = [
                [Address("127.0.0.1", self._port + above + position) for position in range(count)]
                for above in (0, _PEER_PORTS, _ADMIN_PORTS)
            ]
        else:
            # The members' peer ports look free, because they are not bound yet.
            taken = set(members.values())
            found = await free_addresses(RealNetwork(), RealEntropy(), 3 * count + len(taken))
            free = [address for address in found if address not in taken][: 3 * count]
            rows = [free[:count], free[count : 2 * count], free[2 * count :]]
        rows[1] = [members.get(name, address) for name, address in zip(self.names, rows[1], strict=True)]
        self._check_no_overlap({*rows[0], *rows[2]} & set(members.values()))
        self._check_ports([address for row in rows for address in row], peers=bool(members))
        texts = [[format_address(address) for address in row] for row in rows]
        self.addresses = {
            name: NodeAddresses(*columns) for name, columns in zip(self.names, zip(*texts, strict=True), strict=True)
        }

    def _check_no_overlap(self, addresses: set[Address]) -> None:
        """Refuse these client or admin addresses, which are also peer addresses. Raises: InvalidArgument."""
        if addresses:
            ports = ", ".join(str(address.port) for address in sorted(addresses))
            raise InvalidArgument(
                f"--port {self._port} needs {ports}, where the nodes in {self.data} listen for each other, "
                f"as their data says; choose another port, like --port {self._other_port}"
            )

    @property
    def _other_port(self) -> int:
        return self._port + 1_000 if 0 < self._port < 60_000 else 7400

    def _check_ports(self, addresses: list[Address], *, peers: bool) -> None:
        """Check that none of the addresses is in use. Raises: InvalidArgument."""
        used = local_data.in_use(addresses)
        if not used:
            return
        advice = f"--port {self._other_port}"
        if peers:
            # Peer ports are stored in the data, so --port does not change them.
            advice += " with another --data (the peers' ports belong to the data)"
        by = local_data.listener_of(used[0])
        raise InvalidArgument(
            f"port{'s' * (len(used) > 1)} {', '.join(map(str, used))} in use"
            f"{f', {used[0]} by {by}' if by else ''}; stop who has them, or choose others: {advice}"
        )

    # --- Starting and stopping -----------------------------------------------------------------

    async def start(self, *, patience: float | None = None) -> None:
        """Start all nodes and wait until they are ready. After `patience` seconds, a majority is enough.

        Raises:
            ConnectionFailed: A node exited (with `patience`: too many did). It quotes the node's log.
            NoQuorum: The nodes were not ready in time.
            InvalidArgument: A data directory or a port is in use.
        """
        found = local_data.read_cluster(self.data)
        self._check_nodes(found)
        for name in self.names:
            local_data.check_is_free(self.directory(name))
        await self._choose_addresses(found.members)
        # Files are created only now, so that a refused start leaves nothing behind.
        try:
            if self.tls_ca is not None:
                from raftq.embedded.tls import local_certificates  # noqa: PLC0415 - needs the extra.

                local_certificates(self.tls_ca.parent)
            self.data.mkdir(parents=True, exist_ok=True)
            for name in self.names:
                self.log_path(name).open("ab").close()
        except OSError as error:
            raise InvalidArgument(
                f"cannot write {error.filename} ({error.strerror}); make it writable, "
                "or choose another directory with --data"
            ) from error
        try:
            for name in self.names:
                self.start_node(name)
            await self._wait(list(self.names), READY_SECONDS, patience)
        except BaseException:
            self.kill_all()
            raise

    def _check_nodes(self, found: local_data.StoredCluster) -> None:
        """Check that the stored cluster has the nodes that are to be started.

        Raises: InvalidArgument.
        """
        present, members = found.present, sorted(found.members)
        if len(present) < 2 and not members:
            return  # An interrupted first start may have left one directory.
        members = members or [f"n{number}" for number in range(1, int(present[-1][1:]) + 1)]
        cluster = f"{self.data} holds a cluster of the nodes {', '.join(members)}"
        if members != list(self.names):
            raise InvalidArgument(f"{cluster}; start it with --nodes {len(members)}, or use another directory")
        missing = [name for name in members if name not in present]
        if found.superseded:
            names = ", ".join(found.superseded)
            raise InvalidArgument(
                f"{cluster}, which was recovered without {names}: together they would be the cluster "
                f"that was given up; run `raftq cluster recover --data DIR --rejoin` on the "
                f"directories of {names}, and start again"
            )
        self._is_recovering = bool(missing) and found.is_recovered
        if 2 * len(missing) >= len(members) and not found.is_recovered:
            raise InvalidArgument(
                f"{cluster}, but the data of {', '.join(missing)} is gone, and without a majority "
                "nothing can be served: restore what is gone, go on from what is left (raftq cluster "
                "recover), or use another directory"
            )

    def start_node(self, name: str) -> None:
        """Start a node, or start it again after it was killed or stopped. Returns at once."""
        assert not self.is_running(name), f"{name} is running"
        own = {
            key: value for key, value in os.environ.items() if key == "RAFTQ_EVENT_LOOP" or not key.startswith("RAFTQ_")
        }
        if self._admin_password:
            own["RAFTQ_ADMIN_PASSWORD"] = self._admin_password
        with self.log_path(name).open("ab") as log:
            self._log_begin[name] = log.seek(0, os.SEEK_END)
            process = subprocess.Popen(  # noqa: S603 - our own program.
                self.command(name),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                env=own,
                start_new_session=True,
            )
        assert process.stdout is not None
        os.set_blocking(process.stdout.fileno(), False)
        self._listening.discard(name)
        self._running[name] = process

    def command(self, name: str) -> list[str]:
        """A node's command line."""
        addresses = self.addresses[name]
        members = ",".join(f"{each}={self.addresses[each].peers}" for each in self.names)
        return [
            *(sys.executable, "-m", "raftq", "node", "--exit-with-parent", "--name", name),
            *("--data", str(self.directory(name)), "--cluster", members),
            *("--listen", addresses.clients, "--admin-listen", addresses.admin),
            *("--groups", str(self._groups), "--log-level", self._log_level),
            *self._tls_options(),
            *self._erasure_options,
        ]

    def _tls_options(self) -> list[str]:
        if self.tls_ca is None:
            return []
        files = {"cert": "node.pem", "key": "node.key", "ca": "ca.pem"}
        return [f"--tls-{option}={self.tls_ca.with_name(name)}" for option, name in files.items()]

    def is_running(self, name: str) -> bool:
        process = self._running.get(name)
        return process is not None and process.poll() is None

    def process_id(self, name: str) -> int:
        """The process id of a started node."""
        return self._running[name].pid

    def kill(self, name: str) -> None:
        """Send SIGKILL to a node and wait for its exit."""
        process = self._running[name]
        process.kill()
        self._reap(process)

    def kill_all(self) -> None:
        """Send SIGKILL to all nodes and wait for their exit."""
        for name in self._running:
            self.kill(name)

    def pause(self, name: str) -> None:
        """Send SIGSTOP. The node stops responding, but its connections stay open."""
        self._running[name].send_signal(signal.SIGSTOP)

    def resume(self, name: str) -> None:
        """Send SIGCONT."""
        self._running[name].send_signal(signal.SIGCONT)

    async def terminate(self, *names: str, seconds: float = STOP_SECONDS) -> None:
        """Send SIGTERM, on which a node transfers its leaderships, and wait for the nodes to exit.

        Raises: ConnectionFailed if one had to be killed, or exited with an error.
        """
        processes = {name: self._running[name] for name in names}
        for process in processes.values():
            process.terminate()
        try:
            async with asyncio.timeout(seconds):
                # Popen has no event to wait for, but works in any loop.
                while any(process.poll() is None for process in processes.values()):  # noqa: ASYNC110
                    await asyncio.sleep(_POLL_SECONDS)
        except TimeoutError:
            pass  # Nodes that still run are killed and reported below.
        problems = [problem for name in names if (problem := self._problem_in_stopping(name, seconds))]
        for name in names:
            self.kill(name)
        if problems:
            raise ConnectionFailed("; ".join(problems))

    def _problem_in_stopping(self, name: str, seconds: float) -> str | None:
        status = self._running[name].poll()
        if status is None:
            return f"{name} did not stop within {seconds:g} s of SIGTERM; see {self.log_path(name)}"
        # A node that is still importing has no handler for SIGTERM, and nothing to close.
        was_starting = status == -signal.SIGTERM and not self._listens(name)
        return None if status == 0 or was_starting else self.last_words(name)

    async def stop(self) -> None:
        """Terminate all nodes, and kill those that do not exit. Safe to repeat."""
        running = [name for name in self.names if self.is_running(name)]
        try:
            for name in running:
                self.resume(name)
            await self.terminate(*running)
        finally:
            self.kill_all()

    @staticmethod
    def _reap(process: subprocess.Popen[bytes]) -> None:
        process.wait()
        for pipe in (process.stdin, process.stdout):
            if pipe is not None:
                pipe.close()

    # --- Readiness -----------------------------------------------------------------------------

    async def ready(self, *, seconds: float = READY_SECONDS) -> None:
        """Wait until every running node is ready.

        Raises: ConnectionFailed if one exits meanwhile; NoQuorum with the reasons after `seconds`.
        """
        await self._wait([name for name in self.names if self.is_running(name)], seconds, None)

    async def _wait(self, names: list[str], seconds: float, patience: float | None) -> None:
        """Wait until all of `names` are ready, or a majority after `patience` seconds."""
        begun = asyncio.get_running_loop().time()
        majority = 1 if self._is_recovering else len(names) // 2 + 1
        while True:
            running = [name for name in names if self.is_running(name)]
            if len(running) < (len(names) if patience is None else majority):
                ended = next(name for name in names if name not in running)
                raise ConnectionFailed(self.last_words(ended))
            missing = {name: await self.not_ready(name) for name in running}
            missing = {name: reasons for name, reasons in missing.items() if reasons}
            passed = asyncio.get_running_loop().time() - begun
            if not missing:
                return
            enough = len(running) - len(missing) >= majority
            if enough and patience is not None and passed >= patience:
                return
            if passed >= seconds:
                name, reasons = next(iter(missing.items()))
                raise NoQuorum(
                    f"{name} was not ready within {seconds:g} s: {'; '.join(reasons)}; see {self.log_path(name)}",
                    outcome="not_applied",
                )
            await asyncio.sleep(_POLL_SECONDS)

    def last_words(self, name: str) -> str:
        """Describe a node's exit: the signal, or the status and its last log line."""
        status = self._running[name].returncode
        if status < 0:
            # Its last log line does not explain a signal.
            return f"{name} was ended by signal {_signal_name(-status)}; see {self.log_path(name)}"
        with self.log_path(name).open("rb") as log:
            log.seek(self._log_begin[name])
            lines = log.read().decode("utf-8", "replace").strip().splitlines()
        return f"{name} ended with status {status}: {lines[-1] if lines else 'it said nothing'}"

    async def not_ready(self, name: str) -> list[str]:
        """The reasons why a node is not ready. Empty if it is."""
        if not self._listens(name):
            return ["it has not opened its ports yet"]
        try:
            async with asyncio.timeout(_RESPONSE_SECONDS):
                status, body = await self.ask(name, "/health/ready")
        except TimeoutError:
            return ["it does not answer"]
        except (OSError, EOFError, ValueError) as error:
            return [f"it does not answer yet ({type(error).__name__})"]
        if status == 200:
            return []
        found: dict[str, Any] = msgspec.json.decode(body)
        return [str(reason) for reason in found.get("reasons", [])] or [f"status {status}"]

    def _listens(self, name: str) -> bool:
        """Whether the child has reported its ports open. Until then another process may hold them."""
        output = self._running[name].stdout
        if name not in self._listening and output is not None and not output.closed:
            try:
                if os.read(output.fileno(), 4_096):
                    self._listening.add(name)
            except BlockingIOError:
                return False
        return name in self._listening

    async def ask(self, name: str, path: str) -> tuple[int, bytes]:
        """GET a path on a node's admin port. Returns the status and the body.

        Raises: OSError, EOFError, ValueError.
        """
        address = parse_address(self.addresses[name].admin)
        context = client_context(self.tls_ca) if self.tls_ca else None
        reader, writer = await asyncio.open_connection(address.host, address.port, ssl=context)
        try:
            writer.write(f"GET {path} HTTP/1.1\r\nHost: {address.host}\r\n\r\n".encode("ascii"))
            head, _, body = (await reader.read()).partition(b"\r\n\r\n")
        finally:
            writer.close()
        status = head.split(b" ", 2)
        if len(status) < 2:
            raise EOFError("an empty answer")
        return int(status[1]), body

    async def count_syncs(self) -> int:
        """The total number of log syncs of the running nodes since they started."""
        syncs = 0
        for name in filter(self.is_running, self.names):
            async with AsyncClient(self.url_of(name), tls_ca=self.tls_ca) as client:
                status = await client.status()
            syncs += sum(group["syncs"] for group in status["groups"])
        return syncs

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()


def _signal_name(number: int) -> str:
    try:
        return signal.Signals(number).name
    except ValueError:
        return str(number)
