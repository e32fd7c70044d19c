"""The public `Node`: what `raftq node` runs, and what a service can run itself."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal, NoReturn, Protocol, get_args

from raftq.base.env import Clock
from raftq.base.env.gunicorn_reload import wait_for_previous_worker
from raftq.base.env.process import process_id
from raftq.base.security.allow_open import is_open_allowed
from raftq.base.task_groups import together
from raftq.base.text.parsing import Duration, Size, parse_choice, parse_duration, parse_path
from raftq.broker.server import Node as ServerNode
from raftq.client.transport.url import default_admin_password
from raftq.embedded.argument_wording import ArgumentWording, FlagWording
from raftq.embedded.lifecycle import LEAVE_SECONDS, READY_SECONDS, Lifecycle, wait_until_ready
from raftq.embedded.process import ProcessRuntime
from raftq.embedded.runtime import ANY_LOCAL_PORT, BoundAddresses, LoopRuntime, NodeOptions, NodeRuntime
from raftq.embedded.thread import ThreadRuntime
from raftq.errors import ClusterMismatch, ConnectionFailed, InvalidArgument, Outcome, RaftqError, Timeout

if TYPE_CHECKING:
    from raftq.client.blocking import Client

REFUSAL_SECONDS: Final = 5.0
"""How long a refusal that may pass is retried: enough for an election, or for links to come up."""
_POLL_SECONDS: Final = 0.1

RunIn = Literal["loop", "thread", "process"]

_NOT_STARTED = "the node has not been started; enter it with `with` or `async with`"


class NodeDeparture:
    """One call of `leave()`. `is_stopped` tells whether the application has stopped the node meanwhile.

    The cluster's controller moves the replicas, as for `raftq cluster remove`. Its metadata decide whether enough
    nodes remain, so nodes that leave at the same time cannot all count on each other.
    """

    def __init__(self, name: str, runtime: NodeRuntime, is_stopped: Callable[[], bool]) -> None:
        self._name = name
        self._runtime = runtime
        self._is_stopped = is_stopped
        self._may_be_requested = False
        self._is_requested = False
        self._obstacle = "the cluster has not responded"

    async def run(self, seconds: float | None) -> None:
        """Return once the node has stopped because it was removed. Raises as `Node.leave` does."""
        try:
            async with asyncio.timeout(seconds) as limit:
                await self._until_removed()
        except TimeoutError:
            if not limit.expired():
                raise
            raise Timeout(
                f"node {self._name!r} has not left within {seconds:g} s: {self._obstacle}. " + self._consequence(),
                outcome=self._outcome,
            ) from None

    @property
    def _outcome(self) -> Outcome:
        return "unknown" if self._may_be_requested else "not_applied"

    def _consequence(self) -> str:
        if not self._may_be_requested:
            return "This call has changed nothing"
        return (
            f"Its removal {'continues' if self._is_requested else 'may have begun'}: keep the node "
            "running and call leave() again, or cancel it with "
            f"client.cluster.drain({self._name!r}, cancel=True)"
        )

    async def _until_removed(self) -> None:
        try:
            await together([self._raise_end(), self._remove()])
        except ClusterMismatch as error:
            if error.reason != "node_removed":
                raise

    async def _raise_end(self) -> NoReturn:
        """Raise what stops the node, which its removal does too."""
        raise await self._runtime.failed()

    async def _remove(self) -> NoReturn:
        """Request the removal, and follow it until this is cancelled. Raises: RaftqError."""
        loop = asyncio.get_running_loop()
        refuse_at = loop.time() + REFUSAL_SECONDS
        while True:
            await asyncio.sleep(_POLL_SECONDS)
            if self._is_stopped():
                raise ConnectionFailed(
                    f"node {self._name!r} was stopped before it had left; start it again and call leave()",
                    outcome=self._outcome,
                )
            try:
                await self._step()
            except RaftqError as error:
                may_pass = error.retriable and loop.time() < refuse_at
                if isinstance(error, InvalidArgument) or not (may_pass or self._may_be_requested):
                    message = f"node {self._name!r} cannot leave: {error}"
                    raise type(error)(message, outcome="not_applied") from None
                self._obstacle = str(error)

    async def _step(self) -> None:
        if self._is_requested:
            self._obstacle = await self._runtime.ask("removal_obstacle")
            return
        if not self._may_be_requested:
            await self._runtime.ask("check_removal")
        self._may_be_requested = True
        await self._runtime.ask("request_removal")
        self._is_requested = True
        self._obstacle = "the cluster has just begun to remove it"


class BlockingNode(Protocol):
    """The type of a `Node` inside `with`."""

    name: str
    data: Path
    url: str
    client_address: str
    admin_address: str | None
    is_running: bool
    pid: int | None

    def client(self, **options: Any) -> "Client": ...
    def ready(self, *, seconds: Duration | None = ...) -> None: ...
    def not_ready(self) -> list[str]: ...
    def unavailable_queues(self) -> list[str]: ...
    def failed(self) -> BaseException: ...
    def leave(self, *, seconds: Duration | None = ...) -> None: ...
    def stop(self) -> None: ...
    def kill(self) -> None: ...


def _read_run_in(run_in: RunIn | None, *, shared: bool) -> str | None:
    choice = None if run_in is None else parse_choice(run_in, get_args(RunIn), "run_in")
    if shared and choice not in (None, "process"):
        raise InvalidArgument("a shared node runs in its own process; leave out run_in")
    return choice


class Node(Lifecycle[BlockingNode]):
    """A broker inside your program: `with Node(data="queues") as node`, or `async with`.

    Inside `with`, methods block and `client()` returns a `raftq.Client`. A node changes nothing
    global in your process, and logs to the standard `raftq.*` loggers.

    A node in its own process keeps serving while your program shuts down: Ctrl-C does not reach it, and after
    SIGTERM it waits up to 10 seconds for your program to exit. Only the user who started a shared node can use
    its socket `node.sock`. If that is root, any local user can share the node, but only the data directory's owner
    can make it leave its cluster.

    Args:
        name: The node's name, unique in its cluster.
        data: The data directory. It is created if missing.
        listen: HOST:PORT for clients. The default is a free port on the loopback interface.
        members: The initial members' names and peer addresses, the same on every node. None makes
            a single node. Ignored once the data directory belongs to a cluster.
        join: The URL of a running cluster to join, with an admin's credentials if it has users.
            A node that has joined also starts while that URL is unreachable.
        seeds: The host names of all nodes, as `[NAME=]HOST[:PEERPORT]`, in place of `members` and
            `join`. The node bootstraps their cluster, joins it, or replaces its own lost data directory.
            With data, even a single node's, it moves to its listed address, and empty nodes join it.
        replication_factor: Replicas of each queue group in a new cluster: 1, 3 (the default) or 5.
            The node warns if this, `groups` or `admin_password` is given and its cluster differs.
        run_in: "loop" (the default of `async with`) shares your event loop, "thread" (the default
            of `with`) runs on a private thread, and "process" in a child process.
        shared: All processes that open this data directory use one node. It runs in its own
            process, is restarted if it is killed, and stops after the last of them.
        admin_listen: HOST:PORT for health checks and metrics.
        advertise: The HOST[:PORT] that clients are told to dial, behind NAT.
        peer_listen: Where to bind the peer port, if not at this node's entry in `members`.
        peer_advertise: What the other nodes dial. It must agree with that entry. Without
            `members`, it (or else `peer_listen`) replaces the address that the cluster has stored.
        groups: The number of queue groups in a new cluster. 0 is one per member.
        labels: Names and values that describe the node. Replicas are spread over "rack".
        expected_members: Warn if the stored members differ from these. The default is `members`;
            an empty mapping disables the check.
        max_feature_level: 9 holds an upgraded cluster at that feature level, so that it can return to raftq 0.9.0.
        raise_level_to: 10 raises an upgraded cluster to that level as soon as every node is up and supports it,
            which ends the way back. Otherwise it rises once it has met nothing of 0.9.0 for three days.
        election_timeout: Seconds without a leader before an election, 0.1 to 30; by default 0.3.
        heartbeat_interval: Seconds between heartbeats; by default a sixth of `election_timeout`.
        metrics_max_queues: How many queues get metrics of their own; by default 1,000.
        audit_retention_bytes: The most that a partition keeps for audits; by default 1 GiB.
        erase_within: Seconds within which acknowledged, deleted, purged and expired messages leave the
            files of this node's groups, once their audit retention and any mirror's hold have
            ended. By default there is no deadline.
        buffer_memory: The budget for requests and responses in progress; by default a quarter of the
            container's memory limit, and at most 256 MiB.
        tls_cert: A PEM certificate, which turns on TLS for all ports. It is reloaded on change.
        tls_key: Its private key.
        tls_ca: The certificate of the cluster's CA.
        peer_tls_cert: The certificate for the peer port, if not `tls_cert`. It needs the usages
            serverAuth and clientAuth.
        peer_tls_key: Its private key.
        peer_tls_ca: The CA of the other nodes' peer certificates, if not `tls_ca`.
        tls_mode: "require" (the default), or "allow" and then "prefer" during a migration.
        admin_password: Secures an open cluster by creating the user `admin`, as whom `client()`
            logs in. The default is RAFTQ_ADMIN_PASSWORD.
        reset_admin_password: Give `admin` that password even if the cluster is secured already.
        allow_open: Listen beyond loopback without users, or without TLS, on a network that you trust.
            The default is RAFTQ_ALLOW_OPEN.
        clock: Replaces the system clock, for tests. Its jumps take effect at once.

    Raises:
        InvalidArgument: An argument is invalid.
    """

    _BLOCKING_METHODS = ("ready", "unavailable_queues", "failed", "leave", "stop")
    _wording: type[FlagWording] = ArgumentWording
    _is_starting = False
    _is_stopped = False
    _addresses: BoundAddresses | None = None
    _started_by: int | None = None

    def __init__(
        self,
        name: str = "n1",
        *,
        data: str | Path,
        listen: str = ANY_LOCAL_PORT,
        members: Mapping[str, str] | None = None,
        join: str | None = None,
        seeds: str | Sequence[str] | None = None,
        replication_factor: int | None = None,
        run_in: RunIn | None = None,
        shared: bool = False,
        admin_listen: str | None = None,
        advertise: str | None = None,
        peer_listen: str | None = None,
        peer_advertise: str | None = None,
        groups: int = 0,
        labels: Mapping[str, str] | None = None,
        expected_members: Mapping[str, str] | None = None,
        max_feature_level: int | None = None,
        raise_level_to: int | None = None,
        election_timeout: Duration | None = None,
        heartbeat_interval: Duration | None = None,
        metrics_max_queues: int | None = None,
        audit_retention_bytes: Size | None = None,
        erase_within: Duration | None = None,
        buffer_memory: Size | None = None,
        tls_cert: str | Path | None = None,
        tls_key: str | Path | None = None,
        tls_ca: str | Path | None = None,
        peer_tls_cert: str | Path | None = None,
        peer_tls_key: str | Path | None = None,
        peer_tls_ca: str | Path | None = None,
        tls_mode: str | None = None,
        admin_password: str | None = None,
        reset_admin_password: bool = False,
        allow_open: bool | None = None,
        clock: Clock | None = None,
    ) -> None:
        self._admin_password = default_admin_password() if admin_password is None else admin_password
        self.name, self.data = name, parse_path(data)
        self._run_in = _read_run_in(run_in, shared=shared)
        self._shared = shared
        self._options = NodeOptions(
            name=name,
            data=self.data,
            listen=listen,
            members=None if members is None else dict(members),
            admin_listen=admin_listen,
            advertise=advertise,
            peer_listen=peer_listen,
            peer_advertise=peer_advertise,
            join=join,
            seeds=seeds,
            replication_factor=replication_factor,
            groups=groups,
            labels=dict(labels or {}),
            expected_members=None if expected_members is None else dict(expected_members),
            max_feature_level=max_feature_level,
            raise_level_to=raise_level_to,
            election_timeout=election_timeout,
            heartbeat_interval=heartbeat_interval,
            metrics_max_queues=metrics_max_queues,
            audit_retention_bytes=audit_retention_bytes,
            erase_within=erase_within,
            buffer_memory=buffer_memory,
            tls_cert=tls_cert,
            tls_key=tls_key,
            tls_ca=tls_ca,
            peer_tls_cert=peer_tls_cert,
            peer_tls_key=peer_tls_key,
            peer_tls_ca=peer_tls_ca,
            tls_mode=tls_mode,
            admin_password=self._admin_password,
            reset_admin_password=reset_admin_password,
            allow_open=is_open_allowed(allow_open),
            clock=clock,
        )
        self._local = LoopRuntime(self._options, self._wording)
        self._runtime: NodeRuntime = self._local

    def _note_given(self, *, groups: int, peer_port: int) -> None:
        """Record the options of `raftq node` from which it has derived other arguments. 0 is none."""
        given = self._local.given
        self._local.given = replace(given, groups=groups or None, peer_port=peer_port or None)

    async def _check_exposure(self) -> None:
        """Check as `start` will, for `raftq node`, which changes directories before that."""
        await self._local.check_exposure()

    async def start(self) -> None:
        """Open the node's ports. This does not wait for other nodes; `ready` does.

        Raises:
            OSError: An address is in use, or the data directory cannot be written.
            InvalidArgument: Another node has the data directory; the node would listen beyond loopback
                without authentication; or the shared node runs with other security settings.
            ClusterMismatch: The data directory belongs to a node with another name or to another
                cluster, the name is taken, or the node was removed.
            Corrupted: The data directory is damaged.
        """
        if self._is_starting or self._addresses is not None:
            raise InvalidArgument("a node is started once; make another Node to restart it")
        if self._is_blocking and self._run_in == "loop":
            raise InvalidArgument('run_in="loop" needs `async with`')
        self._is_starting = True
        self._is_stopped = False
        try:
            await self._start_runtime()
        finally:
            self._is_starting = False
        if self._is_stopped:  # That stop may have found nothing to close yet.
            self.kill()

    async def _start_runtime(self) -> None:
        self._started_by = process_id()
        await self._local.check_exposure()
        if not self._shared:
            await wait_for_previous_worker(self.data)  # gunicorn's reload overlaps two workers.
        if self._shared or self._run_in == "process":
            self._runtime = ProcessRuntime(self._options, shared=self._shared)
        elif self._is_blocking or self._run_in == "thread":
            self._runtime = ThreadRuntime(self._local)
        try:
            self._addresses = await self._runtime.start()
        except BaseException:
            self.kill()
            raise

    def _started(self) -> BoundAddresses:
        if self._addresses is None:
            raise InvalidArgument(_NOT_STARTED)
        return self._addresses

    def _client_options(self) -> dict[str, Any]:
        return {"tls_ca": self._options.tls_ca if self._options.tls_cert else None}

    @property
    def url(self) -> str:
        """The URL for clients, without credentials. They learn the other nodes from this one."""
        return f"{'raftqs' if self._options.tls_cert else 'raftq'}://{self._started().advertised}"

    @property
    def client_address(self) -> str:
        """The HOST:PORT at which the node listens for clients."""
        return self._started().client

    @property
    def admin_address(self) -> str | None:
        """The HOST:PORT of health checks and metrics, or None if that port is not open."""
        return self._addresses.admin if self._addresses and self.is_running else None

    @property
    def pid(self) -> int | None:
        """The id of the node's own process, if it is running in one."""
        return self._runtime.pid if isinstance(self._runtime, ProcessRuntime) else None

    @property
    def server(self) -> ServerNode:
        """The server's internals. Use them only on the node's own loop."""
        if isinstance(self._runtime, ProcessRuntime):
            raise InvalidArgument("the server is in another process")
        return self._local.server

    @property
    def is_running(self) -> bool:
        """Whether the node has started, and has not stopped or failed."""
        return self._runtime.is_running

    def not_ready(self) -> list[str]:
        """Return the reasons why requests should go to another node; none if this one is ready.

        A ready node belongs to a cluster, knows its metadata leader, and has replicas that are current
        and can vote. Some queues may still lack a majority; `unavailable_queues` names them.
        """
        return self._runtime.not_ready() if self._addresses else [_NOT_STARTED]

    async def ready(self, *, seconds: Duration | None = READY_SECONDS) -> None:
        """Wait up to `seconds` (None: without limit) until `not_ready` gives no reason.

        Raises:
            NoQuorum: The time has passed. The message names the nodes that are missing.
        """
        self._started()
        await wait_until_ready(f"node {self.name}", self.not_ready, seconds)

    async def unavailable_queues(self) -> list[str]:
        """Return the names of the queues with a partition whose leader this node cannot reach now.

        A queue is also listed during an election.

        Raises:
            NoQuorum: The node has not learned which queues exist since it started.
            ConnectionFailed: The node is not running.
        """
        self._started()
        return list(await self._runtime.ask("unavailable_queues"))

    async def failed(self) -> BaseException:
        """Wait until a failure, such as a disk error or its removal, stops the node, and return it."""
        return await self._runtime.failed()

    async def leave(self, *, seconds: Duration | None = LEAVE_SECONDS) -> None:
        """Move the node's replicas to other nodes, remove it from its cluster for good, and stop it.

        A shared node stops for all its processes. The data directory cannot be started again, and
        `failed` returns the removal. A second call does nothing. After a refusal, the node runs as before.

        Args:
            seconds: How long to wait; None is without limit. A removal that has begun continues after
                this time, and if the call is cancelled. Keep the node running, and call again.

        Raises:
            InvalidArgument: Refused, because the remaining nodes cannot take its replicas.
            NoQuorum: Refused, because another node is down.
            Busy: Refused, because the cluster is still starting or has no leader.
            AccessDenied: Refused, because the node is shared and runs as root, and this process does not.
            Timeout: The time has passed. The message says what the removal waits for.
            ConnectionFailed: The node is not running.
        """
        limit = None if seconds is None else parse_duration(seconds, "seconds")
        self._started()
        if self._started_by != process_id():
            raise InvalidArgument("call leave() in the process that started the node")
        await NodeDeparture(self.name, self._runtime, lambda: self._is_stopped).run(limit)
        await type(self).stop(self)

    async def stop(self) -> None:
        """Transfer leaderships and close the logs. A second call does nothing.

        The node stays a member; one that will not return must `leave`. It logs a warning if a group
        has no majority without it.
        """
        self._is_stopped = True
        await self._runtime.stop()

    def kill(self) -> None:
        """Stop at once, as in a crash. From a shared node, this process only detaches, as in `stop`."""
        self._is_stopped = True
        self._runtime.kill()
