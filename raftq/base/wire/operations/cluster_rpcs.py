"""Declares the RPCs on the cluster as a whole: routes to leaders, status, and changes of membership.

With one of them, `raftq cluster check` collects the facts for its production readiness checks.
"""

from typing import Annotated, Final, Literal, NotRequired, TypedDict

from raftq.base.ids import GroupId, NodeIncarnation, ReplicaId
from raftq.base.limits import MAX_NODE_NAME
from raftq.base.wire.operations.declaration import (
    Empty,
    Field,
    Freshness,
    GroupRequest,
    Operation,
    PageRequest,
    Positive,
    QueueName,
)
from raftq.base.wire.operations.move_rpcs import MoveStatus
from raftq.base.wire.operations.queue_rpcs import QueueDefinition, Rates
from raftq.base.wire.operations.user_rpcs import TokenRow

RECENT_LOGIN_US: Final = 30_000_000

NodeName = Annotated[str, Field(low=1, high=MAX_NODE_NAME)]
GroupCount = Annotated[int, Field(low=1, high=4_096)]
Port = Annotated[int, Field(low=1, high=65_535)]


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


class GroupRoute(TypedDict):
    """A group's leader. With `term` 0 the node has no replica of the group, and names one that has.

    A `dead` group cannot elect a leader: skip its partitions for receives and keyless sends.
    """

    group: GroupId
    leader: str | None
    term: int
    voters: list[str]
    dead: NotRequired[bool]


NodeRoute = TypedDict("NodeRoute", {"name": str, "host": str, "port": int, "incarnation": int})
GetRoutes = TypedDict("GetRoutes", {"queue": QueueName | None, "fresh": bool | None}, total=False)


class Routes(Freshness):
    version: int
    queues: list[QueueDefinition]
    groups: list[GroupRoute]
    nodes: list[NodeRoute]
    checksum: NotRequired[int]


METADATA = Operation("metadata", GetRoutes, Routes, "authenticated")
"""Returns the routes: the groups' leaders, the nodes' addresses, and a queue's partitions. `queues` is empty
unless one is named. The response can be stale; with `fresh` it is a linearizable read from the metadata leader.
If `fresh` is absent, a named queue is current unless the response is `unconfirmed`.
`checksum` covers `groups` and `nodes`, and is never 0."""


class NodeLoad(Rates):
    """A node's last load report, `age_us` ago. Rates are messages per second.

    `leads` counts groups, `is_full` is 1 or 0, and `late_us` is the event loop's worst recent lag.
    """

    age_us: int
    connections: int
    consumers: int
    leads: int
    free_bytes: int
    is_full: int
    late_us: int


class LeaseStatus(TypedDict):
    """A log lease on the responding node. It expires in `left_us` unless it is renewed.

    `owner` is null if it was taken in an open cluster, or if the caller lacks the permission `audit`.
    """

    holder: str
    owner: NotRequired[str | None]
    age_us: int
    left_us: int


class NodeStatus(TypedDict):
    """A member. `replacement` says whether an empty node waits to replace it.

    `state` is "joining", "active", "draining" or "removing".
    """

    name: str
    peer: str
    client: str | None
    up: bool
    replacement: bool
    load: NodeLoad | None
    max_feature_level: int | None
    rack: str | None
    state: str


class ReplicaStatus(TypedDict):
    """A member of a group. Only the leader reports a follower's `match_index` and `silent_us`."""

    node: str
    replica: ReplicaId
    voter: bool
    match_index: int | None
    silent_us: int | None


class GroupStatus(TypedDict):
    """The responding node's replica of a group.

    `majorities` has the voters, as two sets during a joint configuration. `holes` are corrupted
    entries, and `repaired` those that were fetched again. `quarantined` says why it was stopped.
    `kept_bytes` is the size of its kept files, and `is_incomplete` says that they lack messages.
    """

    group: GroupId
    leader: str | None
    role: str
    term: int
    commit_index: int
    applied_index: int
    feature_level: int | None
    quarantined: str | None
    replica: ReplicaId
    may_vote: bool
    is_writable: bool
    majorities: list[list[ReplicaId]]
    log_time_alarms: int
    health: str
    holes: list[list[int]]
    repaired: list[list[int]]
    damage: list[str]
    kept_bytes: int
    is_incomplete: bool
    syncs: int
    bytes_written: int
    last_index: int
    replicas: list[ReplicaStatus]


class GroupPlacement(TypedDict):
    """The nodes that a group is on, and the `target` nodes that it is moving to."""

    group: GroupId
    state: str
    leader: str | None
    voters: list[str] | None
    nodes: list[str]
    target: list[str]


class ReplicaChange(TypedDict):
    """A replica that is replacing others on the same node."""

    group: GroupId
    node: str
    joining: ReplicaId
    created: bool
    leaving: list[ReplicaId]


class DeadGroup(TypedDict):
    """A group that cannot elect a leader. `cannot_vote` has the reasons by node, and `queues` the first 10,000."""

    group: GroupId
    reason: str
    cannot_vote: dict[str, str]
    queues: list[str]


class BusyPartition(Rates):
    """The messages per second of one partition."""

    queue: str
    partition: int


class CutLink(TypedDict):
    """Two nodes that reach each other only through the node `via`."""

    nodes: list[str]
    via: str


class Slow(TypedDict):
    """`kind` is "disk", "process", or "link" with the `peer` at its other end."""

    kind: str
    node: str
    peer: str | None
    text: str


class NodeUsage(TypedDict):
    """Totals since a node started, at the time `at_us` of its own clock.

    Its event loop has run for `running_us`, and waited for a core for `waiting_us`. Each pair in
    `syncs` is a duration in microseconds, and the number of syncs above it and up to the next.
    """

    at_us: int
    running_us: int
    waiting_us: int
    syncs: list[Annotated[tuple[int, int], "duration_us, count"]]


class NextLevel(TypedDict):
    """When a cluster takes the newest feature level by itself. It has no date while it `waits_for` something."""

    level: int
    due_at_us: int | None
    waits_for: list[str]
    last_met: str
    """What the cluster last met of the last release."""


class Status(TypedDict):
    """The cluster as one node sees it.

    `cluster` is empty until the node has joined one. Only nodes get `facts` and `usage`.
    """

    cluster: str
    node: str
    version: str
    feature_level: int | None
    next_level: NotRequired[NextLevel]
    state: str
    warnings: list[str]
    log_leases: list[LeaseStatus]
    slow: list[Slow]
    cut_links: list[CutLink]
    problem: str | None
    nodes: list[NodeStatus]
    groups: list[GroupStatus]
    placement: list[GroupPlacement]
    replication_factor: int | None
    changing: list[ReplicaChange]
    dead_groups: list[DeadGroup]
    partition_moves: NotRequired[list[MoveStatus]]
    rebalancing: NotRequired[bool]
    lost: list[GroupId]
    void: list[GroupId]
    moved_aside: list[str]
    queues: int
    partitions: int
    busiest: list[BusyPartition]
    secured: bool
    next: NotRequired[int | None]
    resident_bytes: NotRequired[int]
    facts: NotRequired[NodeFacts]
    usage: NotRequired[NodeUsage]


STATUS = Operation("status", PageRequest, Status, "authenticated")
"""The cluster as the responding node sees it. Paged by group. `placement` lists every group, and
`groups` only those with a replica on that node. `partition_moves` has up to 100 unfinished ones."""

NodeMemory = TypedDict("NodeMemory", {"resident_bytes": dict[str, int]})
NODE_MEMORY = Operation("node_memory", Empty, NodeMemory, "authenticated")
"""The resident memory of each node that responds, and has it in its `status`."""

ClusterUsage = TypedDict("ClusterUsage", {"nodes": dict[str, NodeUsage]})
NODE_USAGE = Operation("node_usage", Empty, ClusterUsage, "authenticated")
"""How busy the core and the disk of each responding node have been."""

Digest = TypedDict("Digest", {"applied_index": int, "digest": bytes, "chain": bytes})
DIGEST = Operation("digest", GroupRequest, Digest, "audit", audit="denials")
"""Hashes of the state and the log of the responding node's replica."""

NodeRequest = TypedDict("NodeRequest", {"name": NodeName})
Replaced = TypedDict("Replaced", {"node": str, "groups": list[int]})
REPLACE_NODE = Operation("replace_node", NodeRequest, Replaced, "admin", "metadata leader", repeatable=False)
"""Replaces a node with an empty one that was started under its name. Refused if the old node is up
or no empty one is waiting. `groups` lists the pending membership changes, also on a repeated call."""


class Join(NodeRequest):
    incarnation: Annotated[NodeIncarnation, Field(low=1)]
    cluster: Annotated[str, Field(high=32)]
    host: Annotated[str, Field(low=1, high=255)]
    port: Port
    labels: dict[str, str]
    feature_level: Positive
    history: NotRequired[Annotated[bytes, Field(high=1_024)] | None]


class Roster(TypedDict, total=False):
    roster_version: int
    members: list[Annotated[tuple[str, str, int, int], "name, host, port, incarnation"]]
    replicas: list[Annotated[tuple[ReplicaId, str], "replica, node"]]
    removed: list[int]


class Joined(Roster, total=False):
    do: str
    cluster: bytes
    incarnation: int
    replica: int
    founders: list[Annotated[tuple[str, int], "name, incarnation"]]
    former: list[bytes]
    level: int
    relocation: list[bytes]
    waiting: bool


JOIN_NODE = Operation("join_node", Join, Joined, "admin", "any node")
"""Adds a node to the cluster, and returns what it needs to start. A node with data gets the first four fields.
An empty data directory also gets the fields from `do` ("adopt") to `relocation`. A wiped member gets only
`waiting`."""


class PlannedStep(TypedDict):
    """One change of a group's replicas, voters or leader. `blocked` says what it waits for.

    The action "partition" moves `partitions` from the group `source` to `group`; `before` and `after` are
    the nodes of the two groups.
    """

    action: Literal["move", "create", "voters", "transfer", "partition"]
    group: GroupId
    before: list[str]
    after: list[str]
    running: bool
    blocked: str | None
    source: NotRequired[GroupId]
    partitions: NotRequired[list[Annotated[tuple[str, int], "queue, partition"]]]
    bytes: NotRequired[int]


DryRun = TypedDict("DryRun", {"dry_run": bool | None}, total=False)
Plan = TypedDict("Plan", {"steps": list[PlannedStep]})


class Rebalance(DryRun, total=False):
    force: bool | None
    cancel: bool | None


class RebalancePlan(Plan, total=False):
    notes: list[str]
    problems: list[str]


REBALANCE = Operation("rebalance", Rebalance, RebalancePlan, "admin", "metadata leader")
"""Evens out replicas, leaders and partitions. `notes` say what transactions keep
together, which `force` ignores. `problems` say why the groups will stay uneven. After `cancel`, no further
partition move starts."""

ChangeNode = TypedDict("ChangeNode", {"name": NodeName, "dry_run": NotRequired[bool | None]})


class DrainNode(ChangeNode, total=False):
    cancel: bool | None


NodePlan = TypedDict("NodePlan", {"node": str, "steps": list[PlannedStep]})
DRAIN_NODE = Operation("drain_node", DrainNode, NodePlan, "admin", "metadata leader")
"""Moves all replicas off a node, or with `cancel` lets it host replicas again."""
REMOVE_NODE = Operation("remove_node", ChangeNode, NodePlan, "admin", "metadata leader")
"""Drains a node, then removes it permanently."""


class Configure(DryRun, total=False):
    replication_factor: int | None
    down_timeout_us: Annotated[int, Field(low=1_000_000, high=1 << 62)] | None
    max_moves: GroupCount | None
    auto_rebalance: bool | None
    groups: GroupCount | None


class ClusterSettings(TypedDict):
    """The settings of `configure_cluster`."""

    replication_factor: int
    down_timeout_us: int
    max_moves: int
    auto_rebalance: bool
    groups: int


NewSettings = TypedDict("NewSettings", {"settings": ClusterSettings, "steps": list[PlannedStep]})
CONFIGURE_CLUSTER = Operation("configure_cluster", Configure, NewSettings, "admin", "metadata leader")
"""Changes the given settings and returns all of them."""


class ClusterProgress(Plan):
    rebalancing: bool
    departing: dict[str, str]
    staying: list[str]
    problems: NotRequired[list[str]]


CLUSTER_PROGRESS = Operation(
    "cluster_progress",
    Empty,
    ClusterProgress,
    "admin",
    "metadata leader",
    linearizable=True,
    audit="denials",
)
"""The remaining steps of the planned replica and partition moves. `departing` says what each leaving node waits
for, and `problems` what the last rebalance could not do."""


class GroupImpact(TypedDict):
    """The voters that a group would have `left`. `cannot_vote` has the reasons by node."""

    group: GroupId
    voters: list[str]
    left: list[str]
    quorum: bool
    cannot_vote: NotRequired[dict[str, str]]


class Impact(TypedDict):
    nodes: list[str]
    down: list[str]
    safe: bool
    groups: list[GroupImpact]
    queues: list[str]


WhatIf = TypedDict("WhatIf", {"names": Annotated[str, Field(low=1, high=65_535)]})
WHAT_IF = Operation("what_if", WhatIf, Impact, "admin", "metadata leader")
"""The groups and queues that would lose quorum if the comma-separated nodes failed."""

AnnounceStop = TypedDict("AnnounceStop", {"name": NodeName, "is_leaving": bool})
Stops = TypedDict("Stops", {"announced": list[str], "leaving": list[str]})
ANNOUNCE_STOP = Operation("announce_stop", AnnounceStop, Stops, "admin", "metadata leader", audit="denials")
"""Says that a node waits to be stopped, or with `is_leaving` that it may stop at any moment. The notice lasts
for 60 s or until it restarts. Returns the nodes with either notice, and those that may stop at any moment."""


RaiseLevel = TypedDict("RaiseLevel", {"level": Positive})
RaisedLevel = TypedDict("RaisedLevel", {"feature_level": int})
RAISE_LEVEL = Operation("raise_level", RaiseLevel, RaisedLevel, "admin", "metadata leader")
"""Takes the cluster to a feature level, and returns its level. Refused unless every node is up and supports it."""

NOTE_OLD_STANDBY = Operation("note_old_standby", Empty, Empty, "admin", audit="first read")
"""Tells this node that a standby site runs the last release, which postpones the next feature level."""


class Abandon(DryRun):
    groups: Annotated[list[Annotated[list[int], "group, generation"]], Field(high=4_096)]
    lost: NotRequired[Annotated[str, Field(high=65_535)] | None]


LostPartition = TypedDict("LostPartition", {"queue": str, "partition": int})
KeptGroup = TypedDict("KeptGroup", {"group": GroupId, "reason": str})


class AbandonedGroup(TypedDict):
    """A group that restarts empty on `nodes`; its partitions continue at `first_offset` or above."""

    group: GroupId
    generation: int
    nodes: list[str]
    first_offset: int
    partitions: list[LostPartition]


class Abandoned(TypedDict):
    groups: list[AbandonedGroup]
    queues: list[str]
    kept: list[KeptGroup]


ABANDON_GROUPS = Operation("abandon_groups", Abandon, Abandoned, "admin", "metadata leader")
"""Gives up groups of which no replica survives. Each row has a group and its next generation, or 0;
no rows mean every lost group. `lost` names nodes, comma-separated."""


class Transfer(GroupRequest, ChangeNode):
    pass


Leader = TypedDict("Leader", {"group": GroupId, "leader": str})
TRANSFER_LEADER = Operation("transfer_leader", Transfer, Leader, "admin", "any node")
"""Starts a leadership transfer to the node `name`. `leader` is the leader when the request arrived."""
