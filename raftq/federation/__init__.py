"""Federation: several independent clusters behind one name.

There is no federation process: all of this package runs in clients.

A federated queue consists of *parts*: one ordinary queue on each of one or more member clusters. The
registry, in the metadata of the home cluster, stores each queue's layout: its parts, and which keys go where.

- `client`, `blocking`: the public clients. `internal/`: what tasks, workers and the gateway use beyond them.
- `sending`, `federated_producer`, `federated_receives`, `federated_consumer`, `message`,
  `federated_queues`: operations across the parts of a queue.
- `part_subscriptions`: keeps the subscriptions of a queue's parts alike.
- `federation_admin`: adding, draining and removing clusters, and the shards over which the registry is spread.
- `registry_recovery`: what follows the loss and the return of a shard or a cluster.
- `moves/`: moves a part to another cluster, or closes it.
- `mirrors/`: keeps a continuous copy of a queue on another cluster.
- `clusters/`: the registry of member clusters, and their health.
- `member_client`: the connection to one cluster. `part_producer` follows a part to its new cluster.
- `moved_settling`: settles messages whose queue has moved since they were received.
- `queue_origin`: the identity of a queue, which survives its move to another cluster.
- `copy_checks`: refuses a copy or a move for a feature level that is too low, or for an open target.
"""

from raftq.base.installation import require_own_client

require_own_client(__name__)
