"""Declares the RPC with which `raftq cluster check` collects the facts for its production readiness checks."""

from typing import Annotated, Final, NotRequired, TypedDict

from raftq.base.ids import GroupId, ReplicaId
from raftq.base.wire.operations.declaration import Empty, Operation
from raftq.base.wire.operations.users import TokenRow

RECENT_LOGIN_US: Final = 30_000_000


class TlsFacts(TypedDict):
    """A node's TLS. `is_required` says that no port accepts plain text, and `is_stale` that its files are unusable."""

    expires_at: int
    ca_expires_at: int | None
    is_required: bool
    is_stale: bool


class RecentLogin(TypedDict):
    """The last login of the past 30 s from `host` with a SCRAM user `name`. `refusals` counts those in a row."""

    host: str
    name: str
    refusals: int
    age_us: int


class MachineFacts(TypedDict):
    """A node's machine. Nodes on one `kernel` have the same value, and `clock` is the system's wall clock.

    If `is_kernel_masked`, a container has a value of its own, so a different one proves nothing.
    `file_system` is that of the data directory, and `is_volatile` if a reboot erases it. Null is unknown.
    """

    kernel: str | None
    is_kernel_masked: bool
    file_system: str | None
    is_volatile: bool
    clock: int


class NodeFacts(TypedDict):
    """What only one node knows.

    `exposed` has its addresses beyond loopback, and `behind` the replicas that it sees lag.
    It listens for clients on `client_port`.
    """

    exposed: list[str]
    tls: TlsFacts | None
    logins: list[RecentLogin]
    behind: list[Annotated[tuple[GroupId, int], "group, replica"]]
    free_bytes: int
    is_full: bool
    machine: MachineFacts
    client_port: int


class GroupVoters(TypedDict):
    """A group's voters. An `obstacle` says why one cannot vote, and `majorities` is as in `GroupStatus`."""

    group: GroupId
    has_leader: bool
    majorities: list[list[ReplicaId]]
    voters: list[Annotated[tuple[ReplicaId, str, str | None], "replica, node, obstacle"]]


class EarlyAcks(TypedDict):
    """How many queues acknowledge sends before a quorum has them, and the `acks` of the first 100 by name."""

    count: int
    queues: dict[str, str]


class ClusterFacts(TypedDict):
    now: int
    backup_at: int | None
    tokens: list[TokenRow]
    nodes: dict[str, NodeFacts]
    neighbours: dict[str, list[str]]
    groups: list[GroupVoters]
    failed: dict[str, list[GroupId]]
    early_acks: EarlyAcks


CLUSTER_FACTS = Operation("cluster_facts", Empty, ClusterFacts, "admin", "metadata leader", audit="denials")
"""What `raftq cluster check` needs beyond `status`. `nodes` has those that responded.
`tokens` has those that expire. While a link is cut, `neighbours` has the nodes that each reaches directly.
`failed` has the nodes that are past the down timeout and not draining, each with the groups that wait for it because a
rebuild would give one host their majority."""


class NodeTrial(TypedDict):
    """One node's trial. Each step has why it failed, or null if it passed, and is absent until it has ended.

    `disk` creates, syncs and deletes a file. `peers` connects afresh to each directly linked peer.
    If one of those fails, `itself` connects to the node's own peer address.
    """

    disk: NotRequired[str | None]
    peers: dict[str, str | None]
    itself: NotRequired[str | None]
    is_pending: bool


ClusterTrial = TypedDict("ClusterTrial", {"nodes": dict[str, NodeTrial]})
CLUSTER_TRIAL = Operation("cluster_trial", Empty, ClusterTrial, "admin", audit="denials")
"""Has every linked node run its trial, unless it has just done so. `nodes` has those that responded.
It waits for about a second; ask again while one `is_pending`."""

NODE_TRIAL = Operation("node_trial", Empty, NodeTrial, "node")
"""The node's part of `cluster_trial`."""
