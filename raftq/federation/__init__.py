"""Independent clusters behind one name. There is no federation process: all of this runs in clients.

- `member`: the connection to one cluster, and its health.
- `registry`: the home cluster's tables, cached.
- `sending`, `producer`, `receiving`, `consumer`, `polled`, `message`, `queues`: operations across the parts of a queue.
- `copying`, with `repeats`, `cancellations` and `publish_options`: the exactly-once copy of a partition.
- `mirror`, with `holds`, `lineage` and `following`; `comparison` audits it.
- `exact_move`, with `move_ending`, `stalled_moves` and `origin`: a part moves with all its state.
  `part_producer` finishes a client's sends in the new cluster.
- `move`, with `move_checks`: a part moves by publishing its messages again.
- `admin`: adding, draining and removing clusters.
- `client`, `blocking`: the public clients.
"""
