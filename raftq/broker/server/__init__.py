"""The server: assembles a node from the host, the state machines and the client protocol.

A `Node` owns a `Host` (replicas and peer links) and a client port. A `Request` arrives on a client
connection, or forwarded over a peer link. The `Router` takes it to its group's leader, in at most two
hops. There a handler proposes a command and turns the applied reply into the response. The data
path does that with callbacks. Every CONTROL operation is a coroutine, run by `routing/dispatcher.py`.

The layers, highest first. Each component gets the `NodeContext` and the lower components it uses.

    node.py                    builds the components, and emits the events that they listen for
    shutdown.py                graceful shutdown
    listener.py                the client port
    connection_parts.py        a client connection's deadline, waiting requests, sessions and output
    backup_operations.py       the server side of backups
    standby_queues.py          standbys, which are copies of another cluster's queues, in the metadata
    standby_partitions.py      the partitions of standbys
    registry_operations.py     a federation's registry of clusters and queues
    registry_shards.py         the dealings between the clusters that store that registry
    keys/                      the key index of each replica, and reads and removals by key
    access/                    authentication, authorization, quotas and the audit trail
    ignored_settings.py        warns of the settings that the cluster does not take from this node
    admin/                     CONTROL operations on queues, sessions and the cluster
    controller/                reconciles replicas, membership and leadership with the metadata
    dead_letter_forwarder.py   forwards dead letters to another queue
    dead_letter_reader.py      reads dead letters from the log
    erasure.py                 erases deleted messages from disk within the time of `--erase-within`
    handlers/                  the data path: publish, receive, settle, transaction, read
    subscriptions/             creates, changes, deletes and expires a subscription in all its partitions
    stats/                     metrics, group health and the node status table
    replicas/                  this node's replicas on disk; recovery from quorum loss
    routing/                   requests, forwarding to leaders, the dispatcher of operations
    context.py                 configuration, shared state, and the events that components can listen for
    buffer_budget.py           the memory budget for network buffers, and its half for requests
    response_memory.py         its half for responses
    log_leases.py              keeps logs from being compacted while audits and archivers read them
    metadata_view.py           cached metadata for the data path
    standby_reports.py         keeps the mirrors' reports of the queues that have no standby here
    skip_notices.py            makes a purge wait for the messages of a hot key that workers have set aside
    time_slices.py             runs a search through stored messages a little at a time

Invariants:

1. A node does not interpret message bodies, and decodes headers only for filters and dead letters. The
   leader verifies each batch before it proposes it.
2. Every request gets exactly one response: its result, or an error with a truthful `outcome`.
3. Long polls, timers and connections are volatile. State that must survive the node is in a log.
4. Only the node that had a client's socket requeues the client's unacknowledged messages: at once
   after a GOODBYE, otherwise one second after the socket closes. A broken peer link requeues
   nothing.
5. A data request costs no task or future: handlers are plain functions that respond by callback.
   Only requests for partitions that are moving or have moved use tasks (`handlers/move_relay.py`).
"""

from raftq.base.addresses import Address
from raftq.broker.server.admin.seed_discovery import REQUEST_SECONDS as SEED_SECONDS
from raftq.broker.server.buffer_budget import read_buffer_memory
from raftq.broker.server.context import NodeConfig
from raftq.broker.server.node import Node
from raftq.log.host import Member
from raftq.log.host.tuning import read_tuning

__all__ = ["SEED_SECONDS", "Address", "Member", "Node", "NodeConfig", "read_buffer_memory", "read_tuning"]
