"""The node status table: advisory, fast-changing facts about each node, replicated in memory.

Each node reports its load, its replicas' problems, the rates of the partitions it leads and its
consumers. pysyncobj replicates these facts among the members over the existing peer links, so any
node can report on all others without disk I/O.

    server --facts--> local replica --report--> table's leader --pysyncobj--> table on every node
                           ^                                                        |
                           `------------ missing facts are reported again ----------'

pysyncobj loses acknowledged entries when nodes fail (docs/decisions/0001-own-core-and-presence.md),
which here only delays a fact by a second. Members are identified by name: the table restarts empty
when a node joins or is removed, but not when a data directory is replaced.

Rules

1. The table is advisory. Nothing durable or safety-related may depend on it.
2. Every row is shown with its age, and facts that are not refreshed expire.
3. A replica that raises, is inconsistent or stalls is logged and restarted empty. It never brings down
   a node, a link or a request.
4. A node reports at most once a second, and only changed or aging facts. An idle node sends a few
   small frames a second, however many queues it has.
5. There are no files, threads, sockets or pickles. The clock and randomness are injected.

`facts` defines the valid facts, `table` is the replicated state, `library` sandboxes pysyncobj, and
`replica` is one node's replica. The frames are in `base/wire/presence_messages.py`.
"""

from raftq.broker.presence.library import prepare
from raftq.broker.presence.replica import TICK_US, StatusReplica
from raftq.broker.presence.table import StatusTableRow

__all__ = ["TICK_US", "StatusReplica", "StatusTableRow", "prepare"]
