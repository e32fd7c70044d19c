"""Runs an embedded node on the current event loop, with its real disk, TLS and admin port.

It turns the arguments of `Node` into a server's configuration. `thread.py` and `process.py` run the same
`LoopRuntime` elsewhere.
"""

import asyncio
import errno
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

from raftq.base import last_release
from raftq.base.env import Clock, Environment, Listener
from raftq.base.env.disk import RealDisk
from raftq.base.env.entropy import RealEntropy, secure_bytes
from raftq.base.env.machine_info import memory_limit
from raftq.base.env.network import PortMarks, RealNetwork, is_port_marked, is_wildcard, own_host, parse_ip
from raftq.base.env.process import open_file_limit
from raftq.base.env.threads import offload
from raftq.base.ids import ClusterId
from raftq.base.installation import LATE_MODULES
from raftq.base.limits import (
    BALLAST_BYTES,
    FEATURE_LEVEL,
    LOWEST_LIVE_LEVEL,
    MAX_NODE_NAME,
    MIB,
    READ_RETRY_US,
    SECOND,
)
from raftq.base.observability.logs import logger
from raftq.base.security import scram
from raftq.base.security.pending_connections import small_port_limit
from raftq.base.task_groups import shielded
from raftq.base.text.parsing import Duration, Size, parse_path
from raftq.base.wire import operations as ops
from raftq.broker.server import Address, Member, NodeConfig, read_buffer_memory, read_tuning
from raftq.broker.server import Node as ServerNode
from raftq.broker.server.context import GivenSettings
from raftq.client.environment import Outside, real_outside
from raftq.client.transport import misuse
from raftq.client.transport.client_tls import Trust, network_for
from raftq.client.transport.routing import Router
from raftq.client.transport.url import parse_url
from raftq.embedded import exposure, stored_identity
from raftq.embedded.address import (
    PEER_PORT,
    format_address,
    free_addresses,
    parse_address,
    parse_advertised,
    parse_seeds,
    repeatable_address,
    reserve_given_port,
    with_peer_advertise,
)
from raftq.embedded.argument_wording import FlagWording
from raftq.embedded.questions import answer
from raftq.embedded.readiness import ReadinessLog, not_ready
from raftq.embedded.real_environment import environment_of
from raftq.embedded.stop_warning import LostMajorities, find_lost_majorities, warn_of
from raftq.errors import AuthenticationFailed, ConnectionFailed, InvalidArgument, RaftqError

if TYPE_CHECKING:
    from raftq.base.observability.admin_port import AdminPort
    from raftq.client.client import AsyncClient

_log = logger("raftq.server")

ANY_LOCAL_PORT: Final = "127.0.0.1:0"
NOT_RUNNING: Final = "the node is not running"
ASK_SECONDS: Final = 15.0
"""How long an application waits for an answer from its node's thread or process."""


async def dial(
    url: str, token: str, cluster: str, *, outside: Outside | None = None, tls_ca: Trust | None = None
) -> Router:
    """Return a router that accepts only the cluster with the id `cluster`. It connects on first use.

    A federation's registry of queues can be split over several clusters, whose nodes then call each other.
    """
    servers, outside = parse_url(url).with_login(user="", token=token), outside or real_outside()
    network = network_for(outside.network, servers, tls_ca if servers.tls else None)
    router = Router(outside, servers, "raftq-registry", network=network)
    router.cluster = ClusterId(int(cluster, 16))
    return router


@dataclass(frozen=True, kw_only=True, repr=False)
class NodeOptions:
    """The arguments of `Node`, which documents them. Pickled for a node in a child process."""

    name: str
    data: Path
    listen: str
    members: Mapping[str, str] | None
    admin_listen: str | None
    advertise: str | None
    peer_listen: str | None
    peer_advertise: str | None
    join: str | None
    replication_factor: int | None
    groups: int
    labels: Mapping[str, str]
    expected_members: Mapping[str, str] | None
    max_feature_level: int | None
    election_timeout: Duration | None
    heartbeat_interval: Duration | None
    metrics_max_queues: int | None
    audit_retention_bytes: Size | None
    buffer_memory: Size | None
    tls_cert: str | Path | None
    tls_key: str | Path | None
    tls_ca: str | Path | None
    peer_tls_cert: str | Path | None
    peer_tls_key: str | Path | None
    peer_tls_ca: str | Path | None
    tls_mode: str | None
    admin_password: str | None
    reset_admin_password: bool
    clock: Clock | None
    seeds: str | Sequence[str] | None = None
    erase_within: Duration | None = None
    raise_level_to: int | None = None
    allow_open: bool = False


class BoundAddresses(NamedTuple):
    """The HOST:PORT addresses of a started node."""

    client: str
    advertised: str
    admin: str | None


class NodeRuntime(Protocol):
    """A node on the caller's loop, on a thread or in a process. `Node` documents the methods."""

    @property
    def is_running(self) -> bool: ...

    async def start(self) -> BoundAddresses: ...

    def not_ready(self) -> list[str]: ...

    async def ask(self, question: str) -> Any:
        """Return the node's answer to one of `raftq.embedded.questions`. Raises: RaftqError."""

    async def failed(self) -> BaseException: ...

    async def stop(self) -> None: ...

    def kill(self) -> None: ...


class LoopRuntime:
    """Runs a node on the loop that starts it. The constructor only validates."""

    def __init__(self, options: NodeOptions, wording: type[FlagWording]) -> None:
        self._wording = wording(given_paths(options))
        with self._wording.applied():
            self._configure(options)
        self._is_exposure_checked = False
        self._admin_port: AdminPort | None = None
        self._admin_listener: Listener | None = None
        self._node: ServerNode | None = None
        self._failed: asyncio.Future[BaseException] | None = None
        self._addresses: BoundAddresses | None = None
        self._restarting: asyncio.Task[None] | None = None
        self._unregister: Callable[[], None] = lambda: None
        self.lost_majorities: LostMajorities | None = None
        """What `stop` has warned of."""

    def _configure(self, options: NodeOptions) -> None:
        _preload(options)
        _check_addresses(options)
        self._peer_argument = _peer_argument(options)
        pinned = options.peer_listen if options.peer_advertise is None else None
        options = _with_seeds(options)
        name, listen, max_feature_level = options.name, options.listen, options.max_feature_level
        advertise, peer_listen = options.advertise, options.peer_listen
        members = options.members
        if members is None:
            members = {name: _own_peer_address(options)}
        _check_feature_level(options)
        if not 1 <= len(name) <= MAX_NODE_NAME:
            raise InvalidArgument(f"a node's name has 1 to {MAX_NODE_NAME} characters")
        if name not in members:
            raise InvalidArgument(
                f"node {name!r} is not one of the members {', '.join(members) or '(none)'}; "
                "its own peer address belongs in the list"
            )
        if options.peer_advertise is not None:
            peer_listen = peer_listen or members[name]
            members = with_peer_advertise(members, name, options.peer_advertise)
        self._tls = None
        public = options.tls_cert, options.tls_key, options.tls_ca
        peer = options.peer_tls_cert, options.peer_tls_key, options.peer_tls_ca
        if any(each is not None for each in (*public, *peer, options.tls_mode)):
            from raftq.embedded.tls import NodeTls, TlsFiles  # noqa: PLC0415 - needs the extra.

            self._tls = NodeTls(TlsFiles(*public), TlsFiles(*peer), options.tls_mode)
            if parse_ip(host := parse_address(listen).host) is None:
                # Certificates contain the name, not what it resolves to.
                advertise = advertise or host
        self._options = options
        expected = options.expected_members
        if expected is None:
            expected = members if options.members else {}
        self._expected_members = {each: _normalized(address) for each, address in expected.items()}
        self._config = NodeConfig(
            name=name,
            listen=parse_address(listen),
            members=tuple(Member(member, *parse_address(address)) for member, address in members.items()),
            advertise=parse_advertised(advertise, "--advertise") if advertise else None,
            peer_listen=parse_address(peer_listen) if peer_listen else None,
            has_seeds=options.seeds is not None,
            pinned_peer_address=parse_address(pinned) if pinned else None,
            is_seed_in_certificate=self._tls is None or self._tls.covers_peer_host(parse_address(members[name]).host),
            groups=options.groups,
            buffer_bytes=buffer_share(options.buffer_memory, processes=1),
            ballast_bytes=BALLAST_BYTES,  # A spare file, which the node deletes on a full disk.
            max_feature_level=max_feature_level or FEATURE_LEVEL,
            raise_level_to=options.raise_level_to or 1,
            tuning=read_tuning(
                options.election_timeout,
                options.heartbeat_interval,
                options.metrics_max_queues,
                options.audit_retention_bytes,
                options.erase_within,
            ),
            labels=dict(options.labels),
            tls_facts=self._tls.facts if self._tls else None,
        )
        self._config = _with_membership(self._config, options)
        self.given = GivenSettings(
            replication_factor=options.replication_factor,
            groups=options.groups or None,
            peer_address=self._config.new_peer_address,
            admin_password=options.admin_password,
        )
        admin_listen = options.admin_listen
        self._admin_address = parse_address(admin_listen) if admin_listen is not None else None

    async def check_exposure(self) -> None:
        """Refuse ports beyond loopback without authentication, by the rules in `exposure.py`.

        Raises: InvalidArgument; OSError if the host of a port does not resolve.
        """
        if self._options.allow_open or self._is_exposure_checked:
            return
        with self._wording.applied():
            listen = self._config.listen
            is_exposed = await self._is_exposed(listen, "`listen`")
            needs_users = is_exposed and self._options.admin_password is None
            open_clients = listen if needs_users and not await self._expects_users() else None
            plain_clients = listen if is_exposed and not self._is_client_port_secured else None
            open_peers = await self._open_peer_address()
            if open_clients or plain_clients or open_peers:
                raise exposure.refusal(
                    self._options.data, open_clients=open_clients, plain_clients=plain_clients, open_peers=open_peers
                )
        self._config = replace(self._config, requires_login=needs_users)
        self._is_exposure_checked = True

    async def _is_exposed(self, address: Address, argument: str) -> bool:
        try:
            return await exposure.is_exposed(address)
        except OSError as error:
            self._wording.blame_address(error, argument)
            raise

    async def _expects_users(self) -> bool:
        """Whether the node's cluster has users, or else the one that it is about to join."""
        options, seconds = self._options, exposure.PROBE_SECONDS
        if exposure.may_have_users(options.data):
            return True
        if options.join is not None:
            found = await exposure.has_users([partial(self._admin_client, options.join, seconds)])
            login = parse_url(options.join).with_login()
            # A wiped member starts even while its URL is unreachable.
            return bool(login.secret or login.provider) if found is None else found
        seeds = [each for each in self._config.members if self._config.has_seeds and each.name != options.name]
        return bool(await exposure.has_users([partial(self._seed_client, each.host, seconds) for each in seeds]))

    @property
    def _is_client_port_secured(self) -> bool:
        return self._tls is not None and self._tls.is_required_of_clients

    @property
    def _is_peer_port_secured(self) -> bool:
        return self._tls is not None and self._tls.is_required_of_peers

    async def _recheck_peer_port(self, address: Address) -> None:
        """Check the address that will be bound, because the start may read a stored one that the check could not."""
        is_accepted = self._options.allow_open or self._is_peer_port_secured
        if not is_accepted and await self._is_exposed(address, self._peer_argument):
            raise exposure.refusal(self._options.data, open_peers=address)

    async def _open_peer_address(self) -> Address | None:
        """Return where the peer port would accept plain text from beyond loopback, if it would."""
        if self._is_peer_port_secured:
            return None
        config = self._config
        listed = next(Address(each.host, each.port) for each in config.members if each.name == config.name)
        stored = stored_identity.members(self._options.data).get(config.name)
        # As `NodeContext.peer_listen`, which is known only once the data directory has been written.
        unless_given = config.new_peer_address or stored or listed
        candidates = [config.peer_listen or unless_given]
        if self._options.members is None and not listed.port:  # `_with_peer_port` replaces `peer_listen`.
            candidates.append(unless_given)
        for address in candidates:
            if await self._is_exposed(address, self._peer_argument):
                return address
        return None

    async def start(self) -> BoundAddresses:
        await self.check_exposure()
        with self._wording.applied():
            return await self._open()

    async def _open(self) -> BoundAddresses:
        self._failed = asyncio.get_running_loop().create_future()
        config = replace(self._config, open_files=open_file_limit(), given=self.given)
        password, reset = self._options.admin_password, self._options.reset_admin_password
        if password is not None:
            verifier = await offload(scram.make_verifier, password, secure_bytes(scram.SALT_BYTES))
            config = replace(config, admin_verifier=verifier, reset_admin_password=reset)
        elif reset:
            raise InvalidArgument("give the new password in RAFTQ_ADMIN_PASSWORD or --admin-password-file")
        own = config.members[0]
        picks_peer_port = self._options.members is None and own.port == 0
        try:
            with ExitStack() as reservations:
                if picks_peer_port:
                    config = await self._with_peer_port(config, reservations)
                await self._start(config)
        except OSError as error:
            is_alone = self._node is not None and len(self._node.identity.members) == 1
            if not (picks_peer_port and is_alone and error.errno == errno.EADDRINUSE):
                raise
            await self._start(replace(config, peer_listen=Address(own.host, 0)))
            _log.warning("stored peer port is in use; no node can join until a restart")
        admin = self._admin_listener
        self._addresses = BoundAddresses(
            format_address(self.server.client_address),
            format_address(self.server.context.advertised_address()),
            format_address(Address(*admin.address)) if admin else None,
        )
        # A rival is a second cluster that this node has founded by mistake.
        if self.server.host.guard.is_unused_rival and self._failed.done():
            self._failed = asyncio.get_running_loop().create_future()
            self._close_admin_port()
            await self._restart(self._addresses)
        client_addresses = {self.server.client_address, self.server.context.advertised_address()}
        # Lets a blocking call on this loop refuse to wait for this node, which would deadlock.
        self._unregister = misuse.register_loop_node(
            misuse.LoopNode(frozenset(client_addresses), lambda: len(self.server.identity.members))
        )
        return self._addresses

    async def _with_peer_port(self, config: NodeConfig, reservations: ExitStack) -> NodeConfig:
        """Pick a peer port. It is stored at the first start, so that other nodes can join later."""
        own, network = config.members[0], RealNetwork()
        for given in filter(None, (config.listen, self._admin_address)):
            reserve_given_port(given.port, reservations)
        if config.listen.port:
            # The same again after a wipe, where the other members will dial.
            key = f"{own.name} {config.listen.host}:{config.listen.port}"
            free = await repeatable_address(network, own.host, key, reservations)
        else:
            [free] = await free_addresses(network, RealEntropy(), 1, host=own.host, reservations=reservations)
        return replace(config, members=(Member(own.name, own.host, free.port),), peer_listen=None)

    async def serve(
        self, on_started: Callable[[BoundAddresses], object], stopping: asyncio.Event
    ) -> BaseException | None:
        """Run until `stopping` is set, or until the node fails: then return why."""
        starting = asyncio.create_task(self.start())
        stop = asyncio.create_task(stopping.wait())
        try:
            await asyncio.wait([starting, stop], return_when=asyncio.FIRST_COMPLETED)
            starting.cancel()  # No effect once it is done.
            on_started(await starting)
            assert self._failed is not None
            ends: list[asyncio.Future[Any]] = [self._failed, stop]
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
            await self.stop()
            return self._failed.result() if self._failed.done() else None
        finally:
            stop.cancel()
            self.kill()

    async def _start(self, config: NodeConfig) -> None:
        disk = RealDisk(str(self._options.data))
        with disk.retrying_reads(READ_RETRY_US / SECOND):
            await self._start_on(disk, config)

    async def _start_on(self, disk: RealDisk, config: NodeConfig) -> None:
        environment = environment_of(disk)
        if self._options.clock is not None:
            environment = replace(environment, clock=self._options.clock)
            # A test moves its clock on purpose.
            config = replace(config, tuning=replace(config.tuning, clock_confirm_us=0))
        secured = self._tls.secure(environment) if self._tls else environment
        self._node = ServerNode(secured, config, on_failure=self._on_failure, dial=self._dial)
        # The most peer connections that may be in their handshake.
        self._node.host.links.pending_limit = small_port_limit(config.open_files) // 2
        try:
            _mark_peer_ports(self._node)
            self._node.host.bootstrap_state.check_members(self._expected_members)
            await self._recheck_peer_port(self._node.context.peer_listen())
            await self._start_server()
            if self._tls and (own := self._node.identity.member(config.name)):
                advertised = self._node.context.advertised_address()
                self._tls.expect_hosts(client=advertised.host, peer=own.host)
            await self._open_admin_port(environment)
            ReadinessLog(self._node).check()
        except BaseException:
            self.kill()
            raise

    async def _start_server(self) -> None:
        node = self.server
        try:
            if node.config.is_joining:
                await node.join.run(node.start, self._send_join)
            elif node.config.has_seeds:
                await node.join.run_with_seeds(node.start, self._seed_client)
            else:
                if len(node.config.members) == 1 and await _may_be_dialled(node):
                    await node.join.await_former_peers()
                if not node.stopped:
                    await node.start()
        except OSError as error:
            if node.peer_address:  # The peer port is opened first.
                self._wording.blame_address(error, "`listen`")
            elif _binds_stored_address(node):
                self._wording.blame_stored_address(error)
            else:
                self._wording.blame_address(error, self._peer_argument)
            raise

    async def _send_join(self, request: ops.Join, seconds: float) -> ops.Joined:
        assert self._options.join is not None
        try:
            async with self._admin_client(self._options.join, seconds) as client:
                return await client.cluster.join(request)
        except AuthenticationFailed as error:
            password = self._options.admin_password
            # A supervisor puts that password into the URL of each further process.
            has_other_login = parse_url(self._options.join).secret not in (None, password)
            if password is None or has_other_login:
                raise
            raise AuthenticationFailed(
                f"{error}; if the admin password has changed, give this node the current one in "
                "--admin-password-file or RAFTQ_ADMIN_PASSWORD, and restart it"
            ) from None

    def _seed_client(self, host: str, seconds: float) -> "AsyncClient":
        """Return a client of a seed. All nodes have the same settings, so its port is like this node's."""
        has_tls = self._tls is not None and self._tls.is_expected_of_others
        address = format_address(Address(host, self._config.listen.port))
        return self._admin_client(f"{'raftqs' if has_tls else 'raftq'}://{address}", seconds)

    def _admin_client(self, url: str, seconds: float) -> "AsyncClient":
        from raftq.client.client import AsyncClient  # noqa: PLC0415 - see `_preload`.

        tls_ca = self._options.tls_ca if parse_url(url).tls else None
        servers, password = parse_url(url), self._options.admin_password
        if password is not None and servers.secret is None:
            url = servers.with_login("admin", password).private_url
        return AsyncClient(url, timeout=seconds, tls_ca=tls_ca)

    async def _dial(self, url: str, token: str, cluster: str) -> Router:
        """Connect to another cluster."""
        return await dial(url, token, cluster, tls_ca=self._options.tls_ca)

    async def _open_admin_port(self, environment: Environment) -> None:
        if self._admin_address is None:
            return
        from raftq.embedded.admin_port import admin_port  # noqa: PLC0415 - see `_preload`.

        limit = small_port_limit(self.server.config.open_files)
        self._admin_port = admin_port(self.server, self._tls, limit)
        address = self._admin_address
        network = self._tls.secure_admin(environment.network) if self._tls else environment.network
        try:
            self._admin_listener = await network.listen(*address, self._admin_port)
        except OSError as error:
            self._wording.blame_address(error, "`admin_listen`")
            raise

    def _on_failure(self, error: BaseException) -> None:
        self._close_admin_port()
        if self._addresses is not None and self.server.host.guard.is_unused_rival:
            self._restarting = self.server.loop.create_task(self._restart(self._addresses))
        else:
            self._report_failure(error)

    def _report_failure(self, error: BaseException) -> None:
        assert self._failed is not None
        self._wording.reword(error)
        if not self._failed.done():
            self._failed.set_result(error)

    async def _restart(self, addresses: BoundAddresses) -> None:
        """Restart as an empty node, after bootstrapping a second cluster by mistake. That has no queues to lose."""
        self._admin_address = parse_address(addresses.admin) if addresses.admin else None
        try:
            await self._start(replace(self.server.config, listen=parse_address(addresses.client)))
        except (RaftqError, OSError) as error:
            self._report_failure(error)

    @property
    def server(self) -> ServerNode:
        assert self._node is not None, "the node has not been started"
        return self._node

    @property
    def is_running(self) -> bool:
        is_restarting = self._restarting is not None and not self._restarting.done()
        return is_restarting or (self._node is not None and not self._node.stopped)

    def not_ready(self) -> list[str]:
        reasons = not_ready(self.server)
        if remedy := self.server.host.bootstrap_state.remedy():
            reasons.append(remedy)
        return [self._wording.text(reason) for reason in reasons]

    async def ask(self, question: str) -> Any:
        if self.server.stopped:
            raise ConnectionFailed(NOT_RUNNING)
        with self._wording.applied():
            return await answer(self.server, question)

    async def failed(self) -> BaseException:
        assert self._failed is not None, "the node has not been started"
        return await shielded(self._failed)

    async def stop(self) -> None:
        self._unregister()
        if self._restarting is not None:
            self._restarting.cancel()
        self._close_admin_port()
        if self._node is not None:
            with self._wording.applied():
                try:
                    if lost := await find_lost_majorities(self._node):
                        self.lost_majorities = lost
                        warn_of(lost)
                finally:
                    await self._node.stop()

    def kill(self) -> None:
        self._unregister()
        if self._restarting is not None:
            self._restarting.cancel()
        self._close_admin_port()
        if self._node is not None:
            self._node.close()

    def _close_admin_port(self) -> None:
        if self._admin_listener is not None:
            self._admin_listener.close()
            self._admin_listener = None
        if self._admin_port is not None:
            self._admin_port.close()
            self._admin_port = None


def buffer_share(buffer_memory: Size | None, processes: int) -> int:
    """Return the bytes that each process gets of a node's buffer budget. Raises: InvalidArgument."""
    # A limit that only throttles lowers the default, but must not keep a node from starting.
    container_bytes = memory_limit(hard_only=buffer_memory is not None)
    share = read_buffer_memory(buffer_memory, container_bytes) // processes
    if share < MIB:
        raise InvalidArgument(f"{processes} processes share buffer_memory, and each needs 1 MiB; raise it")
    return share


def given_paths(options: NodeOptions) -> list[str]:
    """Return the node's directory and files, as its messages spell them."""
    public = options.tls_cert, options.tls_key, options.tls_ca
    peer = options.peer_tls_cert, options.peer_tls_key, options.peer_tls_ca
    files = [parse_path(path).absolute() for path in (*public, *peer) if path]
    return [str(path) for path in (options.data.absolute(), options.data.resolve(), *files)]


def _preload(options: NodeOptions) -> None:
    """Import what only some nodes need, now rather than on the loop of a running node."""
    if options.join is not None or options.seeds is not None:
        import_module("raftq.client.client")
    if options.admin_listen is not None:
        import_module("raftq.embedded.admin_port")
    for module in LATE_MODULES:
        import_module(module)


def _check_addresses(options: NodeOptions) -> None:
    """Raise InvalidArgument with the name of the option that has a malformed address."""
    given = [
        ("--listen", options.listen),
        ("--peer-listen", options.peer_listen or None),
        ("--admin-listen", options.admin_listen),
        *(("--cluster", address) for address in (options.members or {}).values()),
    ]
    for option, address in given:
        try:
            if address is not None:
                parse_address(address)
        except InvalidArgument as error:
            raise InvalidArgument(f"{error}; correct {option}") from None


def _mark_peer_ports(node: ServerNode) -> None:
    """Mark the other members' peer ports until the node closes, so that a wiped one on this machine waits for it."""
    marks = PortMarks()

    def update(*_: object) -> None:
        identity = node.host.identity
        members = identity.members if identity.state == "active" and not node.stopped else ()
        marks.keep({each.port for each in members if each.name != identity.name})

    update()
    node.events.tick.listen(update)
    node.events.closed.listen(update)


async def _may_be_dialled(node: ServerNode) -> bool:
    """Whether a single node can have former peers: on other machines, or running on this one."""
    [own] = node.config.members
    return is_port_marked(own.port) or await exposure.is_exposed(node.context.peer_listen())


def _binds_stored_address(node: ServerNode) -> bool:
    """Whether the node binds its peer port where its cluster has stored it, whatever it was given."""
    config = node.config
    is_given = config.has_seeds or config.peer_listen is not None or config.new_peer_address is not None
    return node.host.identity.state == "active" and not is_given


def _peer_argument(options: NodeOptions) -> str:
    """Return the argument of `Node` that decides where the peer port is bound."""
    if options.peer_listen is None and options.seeds is not None:
        return "`listen` (for the host) and its own entry in `seeds` (for the port)"
    return "`members`" if options.peer_listen is None and options.members else "`peer_listen`"


def _check_feature_level(options: NodeOptions) -> None:
    highest = options.max_feature_level
    if highest not in (None, LOWEST_LIVE_LEVEL, FEATURE_LEVEL):
        problem = f"max_feature_level must be {LOWEST_LIVE_LEVEL} or {FEATURE_LEVEL}, not {highest!r}"
        if highest in range(1, LOWEST_LIVE_LEVEL):
            problem += (
                f"; a rolling upgrade starts at level {LOWEST_LIVE_LEVEL}, so raise the level with raftq "
                f"{last_release.VERSION} first, or stop all nodes and remove --max-feature-level"
            )
        raise InvalidArgument(problem)
    supported = highest or FEATURE_LEVEL
    if options.raise_level_to not in (None, *range(1, supported + 1)):
        raise InvalidArgument(
            f"raise_level_to must be 1 to {supported}, which this node supports, not {options.raise_level_to!r}"
        )


def _with_seeds(options: NodeOptions) -> NodeOptions:
    """Make the seeds the initial members. Raises: InvalidArgument."""
    if options.seeds is None:
        return options
    if options.members is not None or options.join is not None:
        raise InvalidArgument("--seeds replaces --cluster and --join; leave those out")
    listen = parse_address(options.listen)
    if not listen.port:
        raise InvalidArgument("--seeds needs a port in --listen, the same on every node")
    bound = parse_address(options.peer_listen).port if options.peer_listen else PEER_PORT
    members = parse_seeds(options.seeds, port=bound)
    if options.name not in members:
        raise InvalidArgument(
            f"--seeds names {', '.join(members) or 'no node'}, but not this node, {options.name!r}; "
            "add it to the list, or correct --name"
        )
    # The node's own name may not resolve yet, or still resolve to its previous address.
    own = Address(listen.host, parse_address(members[options.name]).port)
    peer_listen = options.peer_listen or format_address(own)
    return replace(options, members=members, peer_listen=peer_listen, expected_members={})


def _own_peer_address(options: NodeOptions) -> str:
    """Return the peer address of a node without a member list. Port 0 becomes a free one at the start."""
    if options.peer_listen is None and options.join is None:
        return ANY_LOCAL_PORT
    host, port = parse_address(options.peer_listen or options.listen)
    host = own_host() if is_wildcard(host) else host
    return format_address(Address(host, port if options.peer_listen else 0))


def _with_membership(config: NodeConfig, options: NodeOptions) -> NodeConfig:
    """Apply `join`, `replication_factor` and a new peer address. Raises: InvalidArgument."""
    factor: Any = config.replication_factor if options.replication_factor is None else options.replication_factor
    is_integer = type(factor) is int
    if not is_integer or factor not in (1, 3, 5):
        raise InvalidArgument(f"the replication factor must be 1, 3 or 5, not {factor!r}")
    if options.join is not None:
        parse_url(options.join)
        if len(config.members) > 1:
            raise InvalidArgument("give either the initial members (--cluster) or a cluster to join (--join), not both")
    config = replace(config, replication_factor=factor, is_joining=options.join is not None)
    own = Address(config.members[0].host, config.members[0].port)
    if options.members is not None or not own.port:
        return config
    if own == config.peer_listen:
        return replace(config, new_peer_address=own, peer_listen=None)
    return replace(config, new_peer_address=own) if options.peer_advertise else config


def _normalized(address: str) -> str:
    try:
        return format_address(parse_address(address))
    except InvalidArgument:
        return address
