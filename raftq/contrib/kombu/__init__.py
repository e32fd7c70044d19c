"""A kombu transport, for Celery. Importing it registers `raftq://` and `raftqs://`.

On the caller's thread:

    transport     kombu's connection: URLs, errors and the event loop
    channel       kombu's channel: AMQP's methods
    deadlines     how long a call may wait for the cluster
    hooks         passes Celery's timeouts to `deadlines`, and its signals to `worker`
    tasks         commits early acks, and requeues a task that an outage has kept from publishing
    worker        the state of the Celery worker, if this process belongs to one
    masking       keeps secrets out of what kombu and Celery report
    logs          the logger

On each connection's private thread:

    broker        the raftq client, and the owner of these parts:
    deliveries    consumers, acks and extensions of visibility timeouts
    subscription  the state of one consumer
    slots         limits prefetching from a fair or rate-limited queue
    publishing    routing and events
    lengths       length limits
    queues        declaring and deleting
    lifetimes     the expiry of temporary queues, and the owners of exclusive ones
    last_release  the same at the feature level of 0.9.0, by leases, locks and sweeps
    topology      exchanges and bindings, shared through a log
    full_disk     a worker's changes to the topology, while a full disk refuses them
    relay         routes dead letters to their exchange
    revocations   revoked tasks, shared through a log

Pure translation:

    supported     what is supported, and the refusal of the rest
    arguments     queue arguments
    legacy        the labels of queues that earlier releases have created
    mapping       names and messages
    dead_letters  the header `x-death`
"""

from contextlib import suppress

from raftq.errors import NotInstalled

try:
    from kombu.transport import TRANSPORT_ALIASES
except ImportError as missing:
    raise NotInstalled(
        'the Celery transport needs kombu: run pip install ".[celery]" in a checkout of raftq'
    ) from missing

from raftq.contrib.kombu import hooks, masking
from raftq.contrib.kombu.transport import Transport

TRANSPORT_ALIASES.update(dict.fromkeys(["raftq", "raftqs"], "raftq.contrib.kombu:Transport"))
masking.install()
with suppress(ImportError):  # kombu works without Celery.
    hooks.install()

__all__ = ["Transport"]
