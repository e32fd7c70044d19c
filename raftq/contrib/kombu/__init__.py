"""A kombu transport, for Celery. Importing it registers `raftq://` and `raftqs://`.

On the caller's thread:
    transport        kombu's connection: URLs, errors and the event loop
    channel          kombu's channel: AMQP's methods
    celery_hooks     wraps Celery's functions, to learn its timeouts and signals, and to mask secrets
    celery_acks      commits early acks, and requeues a task that an outage has kept from publishing
    celery_worker    the state of the Celery worker, if this process belongs to one
    logger           the logger
On each connection's private thread:
    broker           the raftq client, its deadlines, and the owner of these parts:
    consuming        consumers, acks and extensions of visibility timeouts
    exchanges        routes messages and dead letters, and applies length limits
    declared_queues  declaring and deleting
    lifetimes        the expiry of temporary queues, and the owners of exclusive ones
    last_release     the same at the feature level of 0.9.0, by leases, locks and sweeps
    topology         exchanges and bindings, shared through a log
    revocations      revoked tasks, shared through a log
Pure translation:
    declarations     queue arguments, and the refusal of what is not supported
    mapping          names, messages and the header `x-death`
    legacy           the labels of queues that earlier releases have created
"""

from contextlib import suppress

from raftq.errors import NotInstalled

try:
    from kombu.transport import TRANSPORT_ALIASES
except ImportError as missing:
    raise NotInstalled(
        'the Celery transport needs kombu: run pip install ".[celery]" in a checkout of raftq'
    ) from missing

from raftq.contrib.kombu import celery_hooks
from raftq.contrib.kombu.transport import Transport

TRANSPORT_ALIASES.update(dict.fromkeys(["raftq", "raftqs"], "raftq.contrib.kombu:Transport"))
celery_hooks.install_masking()
with suppress(ImportError):  # kombu works without Celery.
    celery_hooks.install_hooks()

__all__ = ["Transport"]
