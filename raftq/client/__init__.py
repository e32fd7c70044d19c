"""The client library: an asynchronous client, and a blocking one that wraps it.

- `client`: `AsyncClient`. `api`: the protocols that it shares with the federated client.
- `lifetime`: closing any client, on request, when dropped, at exit and after a fork.
  `open_objects`: the producers and consumers that close with it.
- `blocking`: `Client`, which runs the asynchronous one on a private thread through `thread_bridge`.
- `producing/`, `consuming/`, `transactions/`, `administration/`: the operations.
- `transport/`: URLs, connections, routing, retries and sessions.
- `reading/`: reads of logs and keys.
- `internal/`: what the packages built on the client may use beyond its public API.
- `message`, `options`, `results`: received messages, arguments and administrative results.
- `delivery_state`: whether a received message is lost, and cancelling its handler then.
- `encryption`, `tracing`, `ledger`, `hybrid_clock`: optional features and message timestamps.
- `partitions`: batch-level access for connectors. `environment`: the clock, network and randomness.
- `legacy`, `receipts`: load the receipts that earlier releases pickled. `scaling`: the public path of `ClusterAdmin`.

Rules:

1. Time, randomness and the network come only from an injected environment (`environment.Outside`), so that the
   library runs in the simulator. Only the blocking client starts a thread.
2. A call is retried only if its error proves that it had no effect, or if its sequence number makes
   the retry safe. Otherwise the error has `outcome == "unknown"`.
3. `send_many`, `submit` and `receive` work by batch: they create no task or future per message.
"""

from raftq.base.installation import require_own_client

require_own_client(__name__)
