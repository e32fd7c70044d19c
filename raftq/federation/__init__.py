"""Federation: several independent clusters behind one name. There is no federation process: all of this package
runs in clients.

A federated queue consists of *parts*: one ordinary queue on each of one or more member clusters. The
registry, in the metadata of the home cluster, stores each queue's layout: its parts, and which keys go where.

- `client`, `blocking`: the public clients. `gateway_client`: the one that a gateway uses.
  `internal/`: what tasks, workers and the gateway use beyond them.
- `sending`, `producer`, `receiving`, `consumer`, `polled`, `leases`, `message`, `queues`: operations across
  the parts of a queue. `single_messages`: encoded sends that wait to be routed.
  `consumer_list`: the consumers of all parts.
- `subscriptions`, `subscription_markers`: keep the subscriptions of a queue's parts alike.
- `admin`: adding, draining and removing clusters.
- `sharding`, `rebuilding`, `adopting`: spreading the registry over several clusters (its shards), and what
  follows the loss and the return of one.
- `moves/`: moves a part to another cluster, or closes it.
- `mirrors/`: keeps a continuous copy of a queue on another cluster.
- `copying/`: copies a partition by publishing its messages again, for mirrors.
- `clusters/`: the registry of member clusters, and their health.
- `member`: the connection to one cluster. `part_producer` follows a part to its new cluster.
- `following`: settles messages whose queue has moved since they were received.
- `live_level`: refuses a cluster whose feature level is too low for a copy or a move.
- `weaker_place`: refuses a copy or a move from a secured cluster to an open one.
"""

from raftq.base.installation import require_own_client

require_own_client(__name__)
