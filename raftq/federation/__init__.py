"""Independent clusters behind one name. There is no federation process: all of this runs in clients.

- `client`, `blocking`: the public clients.
- `sending`, `producer`, `receiving`, `consumer`, `polled`, `message`, `queues`: operations across the parts of a queue.
- `subscriptions`, `subscription_notes`: keep the subscriptions of a queue's parts alike.
- `admin`: adding, draining and removing clusters.
- `sharding`, `rebuilding`, `adopting`: the registry's shards, and what follows the loss and the return of one.
- `moves/`: moves a part to another cluster.
- `mirrors/`: keeps a continuous copy of a queue on another cluster.
- `copying/`: copies a partition by publishing its messages again, for mirrors and for some moves.
- `clusters/`: the registry of member clusters, and their health. `health` is a released import path.
- `member`: the connection to one cluster. `part_producer` follows a part to its new cluster.

A module that defines a public class stays where it is, because pickles name it.
"""
