"""What tasks, workers, the gateway and the integrations may use of a federated client beyond its public API.

It is the counterpart of `raftq.client.internal`, and the same import contract enforces it.

- `part_requests`: send a request to the clusters that have a part of a queue.
- `message_cluster`: set the cluster that a message comes from.
- `worker_client`, `gateway_client`: the variants of the client that a worker and a gateway use.
"""
