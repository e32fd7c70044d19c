"""The limits that users can reach. The texts are here, and the values come from the code."""

from raftq.base import limits
from raftq.base.placement import federation_layout
from raftq.base.security.scram import MAX_PASSWORD
from raftq.broker.metadata import commands, queue_lifecycle
from raftq.broker.queue import config
from raftq.broker.queue.administration.operations import MAX_SUBSCRIPTIONS
from raftq.broker.queue.administration.truncation import MAX_HOLDS
from raftq.client.producing.producer import WINDOW_MAX
from raftq.gateway import protocol as http
from raftq.worker.worker import CONCURRENCY_MAX, PROCESSES_MAX
from reference.page import table, with_generated


def _in_units(value: int, units: dict[str, int]) -> str:
    name, size = next(each for each in units.items() if value % each[1] == 0)
    return f"{value // size:,} {name}"


def _size(value: int) -> str:
    return _in_units(value, {"GiB": 1 << 30, "MiB": 1 << 20, "KiB": 1 << 10, "bytes": 1})


def _time(micros: int) -> str:
    seconds = micros // limits.SECOND
    return _in_units(seconds, {"days": 86_400, "h": 3_600} if seconds > 86_400 else {"h": 3_600, "s": 1})


SECTIONS: dict[str, dict[str, int | str]] = {
    "Messages": {
        "body, by default (`max_message_bytes`)": _size(limits.DEFAULT_MESSAGE_BYTES),
        "highest `max_message_bytes`": _size(limits.MAX_MESSAGE_BYTES),
        "key": _size(limits.MAX_KEY_BYTES),
        "headers of one message, encoded": _size(limits.MAX_HEADERS_BYTES),
        "`delay`, `ttl`": _time(limits.DELAY_US_MAX),
        "`reason` of a nack; a longer one is cut": _size(limits.MAX_REASON_BYTES),
    },
    "Calls": {
        "`max_messages` of a receive, `prefetch` of a consumer": limits.MAX_RECEIVE_MESSAGES,
        "messages of one receive; a single larger one is delivered alone": _size(limits.MAX_RECEIVE_BYTES),
        "`wait` of a receive": _time(limits.MAX_WAIT_US),
        "`visibility_timeout`, `extend`, `max_handling_time`": _time(limits.VISIBILITY_US_MAX),
        "`window` of a producer, in batches": WINDOW_MAX,
        "`concurrency` of a worker, over all its processes": CONCURRENCY_MAX,
        "`processes` of a worker": PROCESSES_MAX,
        "size of a transaction": _size(limits.MAX_TRANSACTION_BYTES),
        "batches that a transaction sends": limits.MAX_TRANSACTION_BATCHES,
        "offset ranges that a transaction acknowledges": limits.MAX_ACK_RANGES,
    },
    "Queues": {
        "characters in the name of a queue or subscription": limits.MAX_QUEUE_NAME,
        "`partitions`": limits.MAX_PARTITIONS,
        "`partitions` of a `dedicated` queue": queue_lifecycle.MAX_DEDICATED_PARTITIONS,
        "subscriptions": MAX_SUBSCRIPTIONS,
        "cursors": limits.MAX_CURSORS,
        "mirrors": MAX_HOLDS,
        "`labels`": config.MAX_LABELS,
        "characters in the name or value of a label": config.MAX_LABEL_CHARACTERS,
        "configuration, with its labels": _size(queue_lifecycle.MAX_CONFIG_BYTES),
        "`priorities`": limits.MAX_PRIORITIES,
        "`delivery_limit`": limits.MAX_DELIVERY_LIMIT,
        "`max_in_flight`, `max_in_flight_per_key`": limits.MAX_IN_FLIGHT_MESSAGES,
        "`delivery_rate`, `delivery_rate_per_key`, per second; the lowest is one a day": limits.MAX_DELIVERY_RATE,
        "`delivery_burst`, `delivery_burst_per_key`": limits.MAX_DELIVERY_BURST,
        "messages in flight or to be retried, when a queue ordered by key becomes `fair` or gets a limit per key": (
            limits.MAX_ADOPTED_MESSAGES
        ),
        "keys in a partition with `index_keys`; without `forget_keys`, all ever written": limits.MAX_INDEXED_KEYS,
        "`keep_last`": limits.MAX_KEEP_LAST,
        "`limit` of `largest_keys`": limits.MAX_LISTED_KEYS,
        "`backoff`": _time(limits.BACKOFF_US_MAX),
        "`dedup_window`": _time(limits.DEDUP_US_MAX),
        "`reorder_window`": _time(limits.REORDER_US_MAX),
        "retention": _time(limits.RETENTION_US_MAX),
    },
    "Tasks": {
        "levels of lists and dicts in an argument or a result": limits.MAX_NESTING,
        "levels of a stored value that the tools print; a deeper one is left out": limits.MAX_SHOWN_NESTING,
    },
    "Clusters": {
        "nodes": limits.MAX_NODES,
        "characters in the name of a node": limits.MAX_NODE_NAME,
        "groups": commands.MAX_GROUPS,
        "queues": queue_lifecycle.MAX_QUEUES,
        "partitions of all queues": queue_lifecycle.MAX_ALL_PARTITIONS,
        "bytes in the options and labels of all queues": queue_lifecycle.MAX_ALL_CONFIG_BYTES,
        "named producers of a group, counted per partition": limits.MAX_PRODUCERS,
        "unnamed producers of a group; the least recently used is evicted": limits.MAX_UNNAMED_PRODUCERS,
        "sessions of a group; the least recently used is evicted": limits.MAX_SESSIONS,
        "[per-message state](../operating/scaling.md#memory) of a group, at which sends fail with `QueueFull`": _size(
            limits.MAX_STATE_BYTES
        ),
        "the same for small partitions, transactions with acks, and arriving partitions": _size(
            limits.STATE_CEILING_BYTES
        ),
        "free disk space below which sends fail with `StorageFull`": _size(limits.DISK_RESERVE_BYTES),
        "clusters of a federation": federation_layout.MAX_CLUSTERS,
        "queues of a federation": federation_layout.MAX_QUEUES,
    },
    "Users": {
        "users": limits.MAX_USERS,
        "grants of a user": limits.MAX_GRANTS,
        "characters in a password": MAX_PASSWORD,
        "tokens of a user, and likewise access keys": limits.MAX_CREDENTIALS_PER_USER,
        "tokens of a cluster, and likewise access keys": limits.MAX_CREDENTIALS,
    },
    "Connections": {
        "client connections of a node": limits.MAX_CONNECTIONS,
        "requests in flight on a connection": limits.MAX_STREAMS,
        "unread responses, before the node closes the connection": _size(limits.CONNECTION_WRITE_BUFFER_MAX),
        "time for each step of a login": _time(limits.HANDSHAKE_US),
        "time to finish sending a frame": _time(limits.FRAME_US),
        "rate at which a frame, or a gateway's request or response, may take longer": (
            f"{_size(limits.CLIENT_BYTES_PER_SECOND_MIN)} per second"
        ),
        "connections of a gateway worker": http.MAX_CONNECTIONS,
        "body of a request to a gateway": _size(http.MAX_BODY_BYTES),
    },
}


def render(current: str) -> str:
    """The page."""
    blocks = []
    for heading, rows in SECTIONS.items():
        cells = ((text, f"{value:,}" if isinstance(value, int) else value) for text, value in rows.items())
        blocks += [f"## {heading}", table(("what", "limit"), cells)]
    return with_generated(current, blocks)
