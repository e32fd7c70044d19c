"""What the Celery transport supports. The names come from the lists that the transport checks against."""

from itertools import chain

from raftq.contrib.kombu import declarations
from reference.page import codes, table, with_generated

_ROWS = {
    "Celery": (
        "Routes, priorities, countdowns, expiry, retries, early and late acks, canvas, `rpc://` results, events, "
        "remote control, mingle, gossip, broadcast queues, beat and autoscaling"
    ),
    "Pools": "prefork (forked or spawned), threads, solo and gevent",
    "Exchange types": f"{codes(declarations.EXCHANGE_TYPES)}, and the default exchange",
    "Exchange options": "`durable`, `passive`",
    "Exchange arguments": codes(declarations.EXCHANGE_ARGUMENTS),
    "Queue options": "`durable`, `passive`, `exclusive`, `auto_delete`",
    "Queue arguments": codes(declarations.QUEUE_ARGUMENTS),
    "Values of arguments": codes(chain.from_iterable(declarations.ARGUMENT_VALUES.values())),
    "Bindings": "From an exchange to a queue, by routing key, without arguments",
    "Publishing": (
        "Properties and headers, of which `priority`, `expiration` and `x-key` take effect; "
        "`mandatory`, `timeout`, `confirm_timeout`"
    ),
    "Consuming": (
        "Consumers without arguments, and single gets; `no_ack`, `prefetch_count`, `on_cancel`; "
        "ack, reject, requeue and recover"
    ),
    "Deleting": "Purging a queue; deleting a queue or an exchange, with `if_unused` and `if_empty`",
    "Transport options": (
        f"{codes((*declarations.OWN_OPTIONS, *declarations.CLIENT_OPTIONS))}; "
        f"kombu's own {codes(declarations.RETRY_OPTIONS)}"
    ),
    "Connection": (
        "Several URLs, a user and password, a connect timeout, and TLS. "
        "The client picks nodes and sends heartbeats by itself, under any failover strategy or heartbeat setting."
    ),
    "TLS options": f"{codes(declarations.SSL_OPTIONS)}. A certificate must be required.",
}


def render(current: str) -> str:
    """The page."""
    return with_generated(current, ["## What is supported", table(("Area", "Supported"), _ROWS.items())])
