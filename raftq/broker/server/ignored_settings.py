"""Warns of each setting that a node was given, and that its existing cluster does not take from it.

`TREATMENTS` says what becomes of every setting. The warnings go to the log and into the node's status.
"""

import asyncio
from collections.abc import Callable, Iterator
from enum import Enum, auto
from typing import Final, NamedTuple

from raftq.base.env.threads import offload
from raftq.base.ids import Micros
from raftq.base.observability.logs import logger
from raftq.base.security import scram
from raftq.base.text.quantities import counted
from raftq.broker.metadata import MetadataMachine
from raftq.broker.server.context import GivenSettings, NodeContext
from raftq.broker.server.routing.metadata_confirmation import MetadataConfirmation
from raftq.broker.server.routing.node_calls import NodeCalls

_log = logger("raftq.server")

_ADMIN_USER: Final = "admin"
_CHECK_SECONDS: Final = 1.0


class Treatment(Enum):
    """What becomes of a setting that needs no comparison here."""

    APPLIED = auto()
    """It takes effect at every start."""
    REFUSED = auto()
    """A node that contradicts its cluster in this does not start, and its error says what to do."""
    BOOTSTRAP_WARNS = auto()
    """`log/host/bootstrap.py` compares it with the data directory, and so warns even without a quorum."""


class Comparison(NamedTuple):
    """What a node was given, and what its cluster has."""

    context: NodeContext
    cluster: MetadataMachine
    has_other_password: bool

    @property
    def given(self) -> GivenSettings:
        return self.context.config.given

    @property
    def node(self) -> str:
        return f"node {self.context.config.name!r}"


def _replication_factor(compared: Comparison) -> Iterator[str]:
    wanted, cluster = compared.given.replication_factor, compared.cluster
    factor = cluster.settings.replication_factor
    if wanted is None or wanted == factor:
        return
    if wanted > factor:
        steps = _nodes_to_add(cluster, wanted)
    else:
        steps = ["accept that a lost disk loses messages" if wanted == 1 else "accept fewer copies"]
    yield (
        f"the cluster keeps {counted(factor, 'replica')} of each group, but {compared.node} has "
        f"--replication-factor {wanted}, which applies only to a new cluster; start it with "
        f"--replication-factor {factor}, or {_configure(steps)} --replication-factor {wanted}"
    )


def _groups(compared: Comparison) -> Iterator[str]:
    wanted, cluster = compared.given.groups, compared.cluster
    existing = sum(group.is_on_ring for group in cluster.groups())
    # The setting is ahead while groups are created, which waits until there is a node for each replica.
    steps = _nodes_to_add(cluster, cluster.settings.replication_factor)
    count = existing if steps else max(existing, cluster.settings.groups)
    if wanted is None or wanted == count:
        return
    text = f"the cluster has {counted(count, 'queue group')}, but {compared.node} has --groups {wanted}"
    if wanted > count:
        yield (
            f"{text}, which applies only to a new cluster; start it without --groups, or "
            f"{_configure(steps)} --groups {wanted}"
        )
    else:
        yield (f"{text}; joining nodes add groups, and groups cannot be removed, so start it without --groups")


def _nodes_to_add(cluster: MetadataMachine, factor: int) -> list[str]:
    """Return the step that gives each of so many replicas a node, unless there are enough."""
    lacking = factor - sum(node.is_staying for node in cluster.nodes())
    return [f"add {counted(lacking, 'node')}"] if lacking > 0 else []


def _configure(steps: list[str]) -> str:
    """Return the advice to run `raftq cluster configure`, after the steps that must come first."""
    return ", then ".join([*steps, "run: raftq cluster configure"])


def _peer_port(compared: Comparison) -> Iterator[str]:
    wanted, context = compared.given.peer_port, compared.context
    if compared.given.peer_address is None and wanted is not None and wanted != context.peer_listen().port:
        stored = context.peer_address()
        yield (
            f"{compared.node} keeps its stored peer address {stored} and ignores port {wanted} of "
            f"--peer-listen; to move it, start it with: --peer-advertise {stored._replace(port=wanted)}"
        )


def _seeds(compared: Comparison) -> Iterator[str]:
    bootstrap = compared.context.host.bootstrap_state
    if bootstrap.seeds:
        yield from bootstrap.warnings()


def _admin_password(compared: Comparison) -> Iterator[str]:
    if not compared.has_other_password:
        return
    text = f"{compared.node} ignores its admin password, which applies only to an open cluster"
    if _ADMIN_USER in compared.cluster.directory.accounts:
        yield (
            f"{text}: the user admin has another; put the current one in --admin-password-file or "
            "RAFTQ_ADMIN_PASSWORD and restart the node, or run: raftq user passwd admin"
        )
    else:
        yield (
            f"{text}: there is no user admin; start the node without the password, or run: "
            "raftq user create admin --grant admin"
        )


TREATMENTS: Final[dict[str, Treatment | Callable[[Comparison], Iterator[str]]]] = {
    "replication_factor": _replication_factor,
    "groups": _groups,
    "peer_advertise": Treatment.APPLIED,
    "peer_listen": _peer_port,
    "seeds": _seeds,
    "admin_password": _admin_password,
    "admin_password_file": _admin_password,
    "cluster": Treatment.BOOTSTRAP_WARNS,
    "members": Treatment.BOOTSTRAP_WARNS,
    "expected_members": Treatment.BOOTSTRAP_WARNS,
    "name": Treatment.REFUSED,
    "join": Treatment.REFUSED,
    "max_feature_level": Treatment.REFUSED,
    "raise_level_to": Treatment.APPLIED,
    # A group takes the shortest period among its nodes, which meets the deadline of each.
    "erase_within": Treatment.APPLIED,
    **dict.fromkeys(
        (
            *("data", "listen", "advertise", "admin_listen", "rack", "labels"),
            *("election_timeout", "heartbeat_interval", "reset_admin_password"),
            *("metrics_max_queues", "audit_retention_bytes", "buffer_memory"),
            *("tls_cert", "tls_key", "tls_ca", "tls_mode"),
            *("peer_tls_cert", "peer_tls_key", "peer_tls_ca", "allow_open"),
            *("config", "processes", "log_level", "log_json", "run_in", "shared", "clock"),
        ),
        Treatment.APPLIED,
    ),
}
"""By the name of each option of `raftq node`, key of its file and argument of `Node`.

A function yields a warning if the cluster has another value than the one given.
"""


class IgnoredSettings:
    """Keeps comparing a node's settings with its cluster's, and logs each difference when it arises."""

    def __init__(self, context: NodeContext, calls: NodeCalls, confirmation: MetadataConfirmation) -> None:
        self._context = context
        self._calls = calls
        self._confirmation = confirmation
        self._watching: asyncio.Task[None] | None = None
        self._logged: list[str] = []
        self._is_current = False
        """Whether the metadata has caught up. A replay of its log passes through outdated values."""
        self._other_verifier: str | None = None
        """The stored verifier that the given password was found not to match; empty for none at all."""
        context.events.tick.listen(self._start)

    def warnings(self) -> list[str]:
        """Return a sentence for each setting that is ignored at present. None contains a secret."""
        cluster = self._context.metadata.machine
        # The groups of a new cluster are created after its settings have been stored.
        if not self._is_current or cluster is None or len(cluster.groups()) < 2:
            return []
        stored = _admin_verifier(cluster)
        has_other_password = stored is not None and stored == self._other_verifier
        compared = Comparison(self._context, cluster, has_other_password)
        comparers = (each for each in TREATMENTS.values() if not isinstance(each, Treatment))
        return list(dict.fromkeys(text for compare in comparers for text in compare(compared)))

    def _start(self, _now: Micros) -> None:
        context = self._context
        if self._watching is not None:
            return
        if context.config.given != GivenSettings() or context.host.bootstrap_state.seeds:
            self._watching = self._calls.spawn(self._watch())

    async def _watch(self) -> None:
        while not await self._confirmation.confirmed():  # noqa: ASYNC110 - it waits for a quorum.
            await asyncio.sleep(_CHECK_SECONDS)
        self._is_current = True
        compared_verifier = None
        while True:
            cluster = self._context.metadata.machine
            verifier = None if cluster is None else _admin_verifier(cluster)
            if verifier is not None and verifier != compared_verifier:
                compared_verifier = verifier
                self._other_verifier = verifier if await self._differs(verifier) else None
            self._log_new(self.warnings())
            await asyncio.sleep(_CHECK_SECONDS)

    def _log_new(self, current: list[str]) -> None:
        for warning in current:
            if warning not in self._logged:
                _log.warning("setting is ignored", reason=warning)
        self._logged = current

    async def _differs(self, verifier: str) -> bool:
        """Return whether an admin password was given that is not the one behind `verifier`."""
        config = self._context.config
        password = config.given.admin_password
        if password is None or config.reset_admin_password or verifier == config.admin_verifier:
            return False
        if not verifier:
            return True
        salt, _, _, iterations = scram.parse_verifier(verifier)
        return verifier != await offload(scram.make_verifier, password, salt, iterations)


def _admin_verifier(cluster: MetadataMachine) -> str | None:
    """Return the verifier of `admin`: empty if nobody can log in as that user, and None in an open cluster."""
    if not cluster.is_secured:
        return None
    account = cluster.directory.accounts.get(_ADMIN_USER)
    return account.verifier if account else ""
