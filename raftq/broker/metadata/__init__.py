"""The state machine of the metadata group (Raft group 0), which stores the cluster's nodes, groups, queues,
partition placement and users. Every node has a replica. The package does no I/O.

Commands only change tables. Every node reconciles itself with its applied copy (`work_for_node`,
`work_for_group`) and reports completion with another command. The work is derived from the tables
alone and is idempotent, so any leader can resume it after a crash.

    machine                          the state machine and its queries
    commands, replies, plain_cbor    the log's commands, their replies, and their CBOR subset
    tables, table_rows               the state, its rows and its snapshot format
    watched_dict, name_indexes       following changes without copying; indexes for local reads
    nodes                            registering, replacing, joining, draining and removing nodes; rebalances
    groups                           creating groups; replacing and moving replicas
    recoveries                       groups that lost their quorum, and history that has gone back
    queue_lifecycle, queue_history   creating, changing and deleting queues; rows of past queues
    partition_moves                  moves of partitions, to other groups or clusters; a backup's lock on them
    standbys                         copies of another cluster's queues
    archives                         the destinations of log archives
    schedule_records                 the last ticks of recurring messages
    accounts                         users, credentials, policies and quotas
    federation_registry              a federation's clusters and queues, and the shards that store them
    work                             what each node and each group's leader has to do

Nodes. The constructor takes the initial members that bootstrap agreed on; sorted by name, they
hold replicas 1..n of group 0. Replicas belong to a node's incarnation, the random identity of its
data directory. Another incarnation of a known name is refused until `ReplaceNode` admits it; the
previous one is then refused permanently.

Queues have a version. Each state change requests something of all partitions under a new version,
and the next state follows once every partition has been reported with that version:

    creating --(all configured)--> active --update--> updating --(all configured)--> active
    any of these --delete--> sealing --(all sealed and empty)--> deleting --(all dropped)--> gone
    sealing --(one is not empty)--> updating             the delete is refused, nothing was dropped
    any --delete with force--> deleting

A delete without force must lose nothing, so no partition is dropped until all are empty and
sealed: they refuse publishes until a higher version reopens them. A sealed, empty partition stays
empty, so reports may be late, repeated or from a deposed leader. `deleting` is final. Offsets are
never reused, because a queue that is recreated gets a new id. Unforced drops still require an empty
partition: if one accepted a message despite the seal, it stays until it is drained or forced.

The hash ring proposes a partition's group, and the choice is stored until a move changes it. With
`colocate_with`, partition i goes to the group of the other queue's partition i, and the two move
together. A `dedicated` queue gets one group per partition, outside the ring.

Invariants

1.  The rules of `raftq.log.machine` hold: a refusal is a reply and changes nothing, and apply never
    raises, whatever the command's bytes.
2.  A repeated command either succeeds without a change or is refused. The exception is
    `CreateGroup` without a group number.
3.  Group, replica and queue ids ascend and are never reused.
4.  `version` counts changes to the tables, and each change has the effect `Changed`. A reply carries
    the version from which its outcome is visible on any replica.
5.  Rows are immutable, so query results and captured snapshots never change.
6.  A queue's configuration is a map that the server has validated. This package bounds, stores and
    compares it, and reads only the options that affect placement, growth and dead-letter forwarding
    (`queue_lifecycle.py`). A `dead_letter_queue` is checked when it is set, and may change or be deleted later.
"""

from raftq.broker.metadata.commands import ActivateLevel as ActivateLevel
from raftq.broker.metadata.commands import Command as Command
from raftq.broker.metadata.commands import ConfigureCluster as ConfigureCluster
from raftq.broker.metadata.commands import CreateGroup as CreateGroup
from raftq.broker.metadata.commands import CreateQueue as CreateQueue
from raftq.broker.metadata.commands import DeleteQueue as DeleteQueue
from raftq.broker.metadata.commands import DrainNode as DrainNode
from raftq.broker.metadata.commands import EnsureGroups as EnsureGroups
from raftq.broker.metadata.commands import GroupRecovered as GroupRecovered
from raftq.broker.metadata.commands import JoinNode as JoinNode
from raftq.broker.metadata.commands import MoveGroup as MoveGroup
from raftq.broker.metadata.commands import PartitionDropped as PartitionDropped
from raftq.broker.metadata.commands import PartitionReady as PartitionReady
from raftq.broker.metadata.commands import PartitionRefused as PartitionRefused
from raftq.broker.metadata.commands import RegisterNode as RegisterNode
from raftq.broker.metadata.commands import RemoveNode as RemoveNode
from raftq.broker.metadata.commands import ReplaceNode as ReplaceNode
from raftq.broker.metadata.commands import ReplicaCreated as ReplicaCreated
from raftq.broker.metadata.commands import ReplicaLost as ReplicaLost
from raftq.broker.metadata.commands import ReplicasLeft as ReplicasLeft
from raftq.broker.metadata.commands import ReplicasPromoted as ReplicasPromoted
from raftq.broker.metadata.commands import UpdateQueue as UpdateQueue
from raftq.broker.metadata.commands import encode as encode
from raftq.broker.metadata.machine import MetadataMachine as MetadataMachine
from raftq.broker.metadata.replies import Changed as Changed
from raftq.broker.metadata.replies import QueueReply as QueueReply
from raftq.broker.metadata.table_rows import Group as Group
from raftq.broker.metadata.table_rows import Node as Node
from raftq.broker.metadata.table_rows import Queue as Queue
from raftq.broker.metadata.work import Configure as Configure
from raftq.broker.metadata.work import Drop as Drop
from raftq.broker.metadata.work import ReplicaWork as ReplicaWork
from raftq.broker.metadata.work import Seal as Seal
