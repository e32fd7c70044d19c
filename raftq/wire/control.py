"""CONTROL operations: administration and everything cold, in one table.

A CONTROL frame is a cbor map {do: name of the operation, its fields}; a CONTROLLED frame is the map
that answers it. The table below is what the server checks requests against, what the client builds
them from, and what docs/PROTOCOL.md lists.

Rules:

1. A field that the table does not name is refused: a misspelt option must never be ignored.
2. `repeatable` says that doing it twice is doing it once, so a client may repeat it when it does not
   know what became of the first request.
3. What a configuration or an offset means is for the machines; here stand types and bounds.
"""

import re
from typing import Any, Final, Literal, NamedTuple

from raftq.errors import InvalidArgument, InvalidQueueName, ProtocolError
from raftq.limits import (
    DELAY_MICROS_MAX,
    MAX_ACK_RANGES,
    MAX_LEASES,
    MAX_NODE_NAME,
    MAX_PARTITIONS,
    MAX_REASON_BYTES,
    MOMENT_MICROS_MAX,
    SNAPSHOT_CHUNK_BYTES,
    VISIBILITY_MICROS_MAX,
)
from raftq.security.permissions import SYSTEM_QUEUES
from raftq.wire import leases

DEFAULT_SUBSCRIPTION: Final = "default"
_NAME: Final = re.compile(r"(?!\.|__)[A-Za-z0-9._-]{1,80}", re.ASCII)
_PLAIN: Final = re.compile(r"[A-Za-z0-9._-]{1,80}", re.ASCII)
_U32: Final = (1 << 32) - 1
_U64: Final = (1 << 64) - 1
REASONS: Final = ("delivery_limit", "rejected", "expired", "overflow", "late", "queue_deleted")
"""Of which messages become dead letters."""

LETTERS_MAX: Final = 1_000
"""Dead letters in one answer, which is one frame of control size."""

Shape = Literal[
    "queue name",
    "subscription",
    "cursor",
    "text",
    "integer",
    "boolean",
    "map",
    "bytes",
    "pairs",
    "start",
]


class Field(NamedTuple):
    """One field of an operation. `low` and `high` bound an integer, or the length of the rest."""

    shape: Shape
    required: bool = True
    low: int = 0
    high: int = _U64


class Operation(NamedTuple):
    """What one operation takes and gives; `asks` says who answers it, any node forwards."""

    asks: Literal["any node", "metadata leader", "group leader", "all group leaders"]
    repeatable: bool
    fields: dict[str, Field]
    reply: str


_QUEUE: Final = Field("queue name")
_SUB: Final = Field("subscription")
_CURSOR: Final = Field("cursor")
_REASON: Final = Field("text", required=False, high=MAX_REASON_BYTES)
_GROUP: Final = Field("integer", high=_U32)
_SESSION: Final = Field("integer", low=1)
_ATTACHMENT: Final = Field("integer", high=_U32)
_TIME: Final = Field("integer", high=MOMENT_MICROS_MAX)
_PARTITION: Final = Field("integer", high=MAX_PARTITIONS - 1)
_ANY_PARTITION: Final = _PARTITION._replace(required=False)

_NODE: Final = Field("text", low=1, high=MAX_NODE_NAME)
_FLAG: Final = Field("boolean", required=False)
_PAGE: Final = Field("integer", required=False, low=-1, high=_U32)
_GROUP_COUNT: Final = Field("integer", required=False, low=1, high=4_096)

_LEASED: Final = {"group": _GROUP, "queue": Field("integer", high=_U32), "subscription": _SUB}

_QUEUE_REPLY: Final = "{name, id, config, partitions: [{partition, group}], state}"

OPERATIONS: Final[dict[str, Operation]] = {
    "metadata": Operation(
        "any node",
        True,
        {
            "queue": Field("queue name", required=False),
            "fresh": Field("boolean", required=False),
        },
        f"{{version, queues: [{_QUEUE_REPLY} and open_partitions], groups: [{{group, leader: node "
        "name or null, term, voters: [node name]}] (term 0: this node has no replica of the "
        "group, and names one that has), nodes: [{name, host, port, incarnation}]}. queues is "
        "empty unless one is named. Keyless messages go to the first open_partitions partitions, "
        "which varies for an elastic queue, so poll it. A group that cannot elect a leader also has "
        "dead: true; skip its partitions for keyless sends and for receives. "
        "The response can be stale; with fresh it "
        "is a linearizable read from the metadata leader",
    ),
    "create_queue": Operation(
        "metadata leader",
        True,
        {"name": _QUEUE, "config": Field("map")},
        f"{{queue: {_QUEUE_REPLY}}}",
    ),
    "update_queue": Operation(
        "metadata leader",
        True,
        {"name": _QUEUE, "config": Field("map")},
        f"{{queue: {_QUEUE_REPLY}}}",
    ),
    "delete_queue": Operation(
        "metadata leader",
        True,
        {
            "name": _QUEUE,
            "force": Field("boolean"),
            "id": Field("integer", required=False, low=1, high=_U32),
        },
        "{}: with an id, a recreated queue of the same name is not deleted",
    ),
    "list_queues": Operation(
        "any node", True, {"after": _PAGE}, f"{{queues: [{_QUEUE_REPLY}], next}}"
    ),
    "queue_stats": Operation(
        "all group leaders",
        True,
        {
            "name": _QUEUE._replace(required=False),
            "after": Field("integer", required=False, high=_U32),
        },
        "{queues: [{name, partitions, unavailable_partitions, backlog_bytes, published, publish_rate, "
        "subscriptions: {name: {ready, in_flight, delayed, settled, dead, discarded, oldest_age_us, "
        "deliver_rate, settle_rate, consumers}}}], next}: one queue, or one page of all; unless "
        "next is null, pass it as after for the next page",
    ),
    "describe_queue": Operation(
        "all group leaders",
        True,
        {"name": _QUEUE, "subscription": _SUB._replace(required=False), "after": _PAGE},
        "{name, id, config, open_partitions, partitions: [{partition, group, leader, next_offset,"
        " first_offset, released, subscriptions: {name: {ready, in_flight, delayed, settled, "
        "dead, discarded}}, not_forwarded: {name: why forwarding is blocked}}], outlooks: "
        "{subscription: {now, waiting, oldest_ready_at, next_due, next_expiry, blocked: "
        "[[partition, offset, by, messages]], holders: [[group, session, messages, deadline]], "
        "rates: {published, delivered, settled}}}}: times are cluster times or null, waiting counts "
        "pending receives, and rates are messages per second",
    ),
    "why": Operation(
        "all group leaders",
        True,
        {"name": _QUEUE, "subscription": _SUB},
        "{reasons: [{code, text, facts}]}: most important first; the facts depend on the code",
    ),
    "purge_queue": Operation(
        "all group leaders",
        True,
        {"name": _QUEUE, "subscription": _SUB._replace(required=False)},
        "{purged}: the subscription defaults to 'default'",
    ),
    "purge_dead": Operation(
        "all group leaders",
        True,
        {"name": _QUEUE, "subscription": _SUB},
        "{purged}",
    ),
    "dead_letters": Operation(
        "all group leaders",
        True,
        {
            "name": _QUEUE,
            "subscription": _SUB,
            "reason": _REASON,
            "partition": _ANY_PARTITION,
            "after_offset": Field("integer", required=False, low=-1),
            "limit": Field("integer", low=1, high=LETTERS_MAX),
        },
        "{letters: [{partition, offset, reason, error, delivery_count, died_at, history, batch: "
        "bytes, position}], more: [[partition, after_offset]]}: the message is at position in "
        "batch; more lists where the next page starts",
    ),
    "dead_letter_sources": Operation(
        "any node",
        True,
        {"name": _QUEUE, "candidates": Field("text", high=50_000)},
        "{sources: [name]}: those of the comma-separated queues whose keys a gateway may use on "
        "this queue's messages for the caller",
    ),
    "redrive": Operation(
        "all group leaders",
        True,
        {
            "name": _QUEUE,
            "subscription": _SUB,
            "reason": _REASON,
            "partition": _ANY_PARTITION,
            "offsets": Field("pairs", required=False, low=1, high=MAX_ACK_RANGES),
            "dry_run": Field("boolean"),
        },
        "{redriven, by_reason: {reason: count}}",
    ),
    "cancel": Operation(
        "all group leaders",
        True,
        {"name": _QUEUE, "offsets": Field("pairs", high=MAX_ACK_RANGES)},
        "{cancelled}: the number of these scheduled messages that will not be delivered",
    ),
    "offsets_at": Operation(
        "all group leaders",
        True,
        {"name": _QUEUE, "time": _TIME},
        "{offsets: [[partition, offset, complete]]}: the first message at or after time, or the "
        "end. If complete is false, earlier matching messages may no longer be retained",
    ),
    "subscribe": Operation(
        "all group leaders",
        True,
        {
            "name": _QUEUE,
            "subscription": _SUB,
            "start": Field("start"),
            "expires_after": Field("integer", required=False, low=1, high=DELAY_MICROS_MAX),
        },
        "{}: the subscription is deleted after expires_after microseconds without a receive",
    ),
    "unsubscribe": Operation(
        "all group leaders", True, {"name": _QUEUE, "subscription": _SUB}, "{}"
    ),
    "cursors": Operation(
        "all group leaders",
        True,
        {"name": _QUEUE, "after": _PAGE},
        "{cursors: {cursor: [[partition, offset]]}}: the committed positions of readers",
    ),
    "commit_cursor": Operation(
        "group leader",
        True,
        {"name": _QUEUE, "partition": _PARTITION, "cursor": _CURSOR, "offset": Field("integer")},
        "{}: offset is the next message to read. A cursor never moves back and does not extend "
        "retention",
    ),
    "drop_cursor": Operation(
        "all group leaders", True, {"name": _QUEUE, "cursor": _CURSOR}, "{}: in all partitions"
    ),
    "lease": Operation(
        "group leader",
        True,
        {
            **_LEASED,
            "max_messages": Field("integer", low=1, high=MAX_LEASES),
            "visibility": Field("integer", required=False, high=VISIBILITY_MICROS_MAX),
            "request_id": Field("text", low=1, high=256),
        },
        "{delivered: the body of a DELIVERED frame with one delivery per message, leases: bytes}: for each "
        "message a 42-byte handle (queue u32, partition u32, delivery u64, offset u64, signature) and its first "
        "delivery time i64. Times are microseconds. The deliveries belong to no session. Needs feature level 2",
    ),
    "settle_leases": Operation(
        "group leader",
        True,
        {**_LEASED, "leases": Field("bytes", high=MAX_LEASES * leases.ROW.size)},
        "{results: [ok, expired, gone or invalid]}: `leases` has rows of a handle and an i64, which is a new "
        "visibility timeout in microseconds, or -1 in every row to acknowledge",
    ),
    "purge_leases": Operation(
        "group leader", True, _LEASED, "{purged, found}: repeat while `found` is 1,000"
    ),
    "update_labels": Operation(
        "metadata leader",
        True,
        {"name": _QUEUE, "changes": Field("map"), "expected": Field("map")},
        f"{{queue: {_QUEUE_REPLY}}}: the queue is null, and unchanged, if a label differs from "
        "`expected`. In both maps null means no such label",
    ),
    "open_session": Operation("group leader", True, {"group": _GROUP}, "{session, attachment}"),
    "attach": Operation(
        "group leader",
        True,
        {
            "group": _GROUP,
            "session": _SESSION,
            "attachment": _ATTACHMENT,
            "last_seen": Field("integer"),
        },
        "{attachment, held: [{delivery, queue, partition, subscription, deadline, ranges: "
        "[[start, stop, delivery_count]]}]}: held lists the session's deliveries above last_seen."
        " The requested attachment must exceed all earlier ones; one below the current attachment"
        " gets SessionExpired",
    ),
    "close_session": Operation(
        "group leader",
        True,
        {"group": _GROUP, "session": _SESSION, "attachment": _ATTACHMENT},
        "{}",
    ),
    "open_producer": Operation(
        "group leader",
        True,
        {
            "queue": Field("integer", high=_U32),
            "partition": _PARTITION,
            "producer": Field("integer", low=1),
            "epoch": Field("integer", high=_U32),
            "opener": Field("integer", low=1),
            "min_sequence": Field("integer", required=False, high=(1 << 62) - 1),
        },
        "{opened, epoch, last_sequence: -1 for none, last_offset}: opens the next epoch if epoch "
        "is current or the producer is unknown. Otherwise opened is false and nothing changes. A "
        "retry with the same random opener gets the same response",
    ),
    "log_extent": Operation(
        "group leader",
        True,
        {"group": _GROUP},
        "{starts: [[index, log_time, chain]], since, last, until}: a replay can start after any "
        "of starts, which are snapshots or index 0 for the empty state. last is the last index; "
        "since and until bound the available log times",
    ),
    "log_entries": Operation(
        "group leader",
        True,
        {"group": _GROUP, "first": Field("integer", low=1)},
        "{entries: bytes}: complete committed entries from first, in log format; at least one, "
        "and about 256 KiB. MomentOutOfRange outside the retained log",
    ),
    "log_snapshot": Operation(
        "group leader",
        True,
        {"group": _GROUP, "index": Field("integer", low=1), "position": Field("integer")},
        "{data: bytes, done}: a chunk of the snapshot's body, starting at position",
    ),
    "log_files": Operation(
        "any node",
        True,
        {
            "group": _GROUP._replace(required=False),
            "after": Field("text", required=False, high=255),
        },
        "{node, incarnation, names: [name], more, tail: [name, bytes] or null}: the answering "
        "node's own log files, sorted, after the name `after`: those of `group`, or without it "
        "those of the data directory. `tail` is the segment being written and its length so far",
    ),
    "log_read": Operation(
        "any node",
        True,
        {
            "group": _GROUP._replace(required=False),
            "file": Field("text", low=1, high=255),
            "position": Field("integer", high=1 << 48),
            "length": Field("integer", high=SNAPSHOT_CHUNK_BYTES),
        },
        "{incarnation, data: bytes, size}: a part of a file that log_files lists; `size` is that "
        "of the whole file, or null if it is gone",
    ),
    "log_find": Operation(
        "group leader",
        True,
        {
            "group": _GROUP,
            "queue": Field("integer", high=_U32),
            "partition": _PARTITION,
            "offset": Field("integer"),
        },
        "{entry: bytes}: the entry that published the message; empty if its body is not stored",
    ),
    "replace_node": Operation(
        "metadata leader",
        False,
        {"name": Field("text", low=1, high=MAX_NODE_NAME)},
        "{node, groups: [group]}: replaces the node with an empty one started under its name. "
        "Refused if the old node is up or no empty one is waiting. groups lists the pending "
        "membership changes, also on a repeated call",
    ),
    "join_node": Operation(
        "metadata leader",
        True,
        {
            "name": _NODE,
            "incarnation": Field("integer", low=1),
            "cluster": Field("text", high=32),
            "host": Field("text", low=1, high=255),
            "port": Field("integer", low=1, high=65_535),
            "labels": Field("map"),
            "feature_level": Field("integer", low=1),
            "history": Field("bytes", required=False, high=1_024),
        },
        "{roster_version, members, replicas, removed}; for an empty data directory also {cluster, "
        "incarnation, replica, founders, former, level, relocation?}; for a wiped member {waiting}",
    ),
    "rebalance": Operation(
        "metadata leader",
        True,
        {"dry_run": _FLAG},
        "{steps: [{action: move, create, voters or transfer, group, before, after, running, blocked}]}",
    ),
    "drain_node": Operation(
        "metadata leader", True, {"name": _NODE, "cancel": _FLAG, "dry_run": _FLAG}, "{node, steps}"
    ),
    "remove_node": Operation(
        "metadata leader", True, {"name": _NODE, "dry_run": _FLAG}, "{node, steps}"
    ),
    "configure_cluster": Operation(
        "metadata leader",
        True,
        {
            "replication_factor": Field("integer", required=False),
            "down_timeout_us": Field("integer", required=False, low=1_000_000, high=1 << 62),
            "max_moves": _GROUP_COUNT,
            "auto_rebalance": _FLAG,
            "groups": _GROUP_COUNT,
            "dry_run": _FLAG,
        },
        "{settings, steps}",
    ),
    "cluster_progress": Operation(
        "metadata leader",
        True,
        {},
        "{steps, rebalancing, departing: {node: what it waits for}, staying: [node]}",
    ),
    "what_if": Operation(
        "metadata leader",
        True,
        {"names": Field("text", low=1, high=65_535)},
        "{nodes, down, safe, groups: [{group, voters, left, quorum, cannot_vote: {node: reason}}], "
        "queues}: names are comma-separated",
    ),
    "abandon_groups": Operation(
        "metadata leader",
        True,
        {
            "groups": Field("pairs", high=4_096),
            "lost": Field("text", required=False, high=65_535),
            "dry_run": _FLAG,
        },
        "{groups: [{group, generation, nodes, first_offset, partitions: [{queue, partition}]}], "
        "queues, kept: [{group, reason}]}: the request has rows of [group, its next generation or "
        "0], or none for every lost group; lost names nodes, comma-separated",
    ),
    "transfer_leader": Operation(
        "group leader",
        True,
        {"group": _GROUP, "name": _NODE, "dry_run": _FLAG},
        "{group, leader}: the leader when the request arrived",
    ),
    "status": Operation(
        "any node",
        True,
        {"after": _PAGE},
        "{cluster, node, version, nodes: [{name, peer, client, up, replacement: whether an empty "
        "node waits to replace it, load: null if unknown, or {age_us, connections, consumers, "
        "leads, free_bytes, is_full, late_us, published, delivered, settled}}], groups: [{group, "
        "leader, term, commit_index, applied_index, replicas: [{node, voter, match_index}]}], "
        "changing: [{group, node, joining: replica, created, leaving: [replica]}], queues, "
        "dead_groups: [{group, reason, cannot_vote: {node: reason}, queues: [name]}], "
        "warnings: [text], busiest: [{queue, partition, published, delivered, settled}]}: rates "
        "are messages per second, and age_us is the age of the load report",
    ),
    "digest": Operation(
        "any node",
        True,
        {"group": _GROUP},
        "{applied_index, digest, chain}: of this node's replica",
    ),
}

TOKEN_MICROS_MAX: Final = 100 * 366 * 86_400 * 1_000_000
_WORD: Final = Field("text", low=1, high=256)
_ANY_WORD: Final = _WORD._replace(required=False)
_AFTER: Final = Field("text", required=False, high=256)
_LIMIT: Final = Field("integer", required=False, low=1, high=1 << 50)


def _user_operation(reply: str, **fields: Field) -> Operation:
    return Operation("any node", True, fields, reply)


OPERATIONS.update(
    whoami=_user_operation("{name: null in an open cluster, grants: [[permission, queues]]}"),
    create_user=_user_operation("{name, grants}", user=_WORD, verifier=_ANY_WORD, staged=_FLAG),
    delete_user=_user_operation("{}", user=_WORD, missing_ok=_FLAG),
    list_users=_user_operation("{items: [{name, grants}], after: null at the end}", after=_AFTER),
    set_password=_user_operation("{}", user=_WORD, verifier=_WORD),
    grant=_user_operation(
        "{}: permissions are comma-separated", user=_WORD, permissions=_WORD, queues=_WORD
    ),
    revoke=_user_operation("{}", user=_WORD, permissions=_WORD, queues=_WORD),
    create_token=_user_operation(
        "{id, user, expires_at: 0 for never}",
        id=_WORD,
        user=_ANY_WORD,
        verifier=_WORD,
        expires_in=_LIMIT._replace(high=TOKEN_MICROS_MAX),
    ),
    list_tokens=_user_operation(
        "{items: [{id, user, expires_at}], after}", user=_ANY_WORD, after=_AFTER
    ),
    revoke_token=_user_operation("{}", id=_WORD, missing_ok=_FLAG),
    create_access_key=_user_operation("{id, user, secret}", id=_WORD, user=_WORD),
    list_access_keys=_user_operation("{items: [{id, user}], after}", user=_ANY_WORD, after=_AFTER),
    delete_access_key=_user_operation("{}", id=_WORD, missing_ok=_FLAG),
    signing_key=_user_operation(
        "{user, key: bytes}, or {} for an unknown id",
        id=_WORD,
        date=_WORD,
        region=_WORD,
        service=_WORD,
    ),
    set_quota=_user_operation(
        "{}",
        user=_ANY_WORD,
        queue=_QUEUE._replace(required=False),
        messages_per_second=_LIMIT,
        bytes_per_second=_LIMIT,
        connections=_LIMIT,
        queues=_LIMIT,
        stored_bytes=_LIMIT,
        producers=_LIMIT,
        sessions=_LIMIT,
    ),
    list_quotas=_user_operation(
        "{items: [{subject, messages_per_second, bytes_per_second, connections, queues, "
        "stored_bytes, producers, sessions}], after}",
        after=_AFTER,
    ),
)

OPERATIONS.update(
    federation=Operation(
        "metadata leader",
        True,
        {"name": _QUEUE._replace(required=False), "after": Field("integer", required=False)},
        "{clusters: [[name, id, url, draining]], queues: [[name, revision, layout]], next}: one "
        "queue and its clusters, or all clusters. With after (0, then next until it is null), a "
        "page of the queues",
    ),
    put_federation_cluster=Operation(
        "metadata leader",
        True,
        {
            "name": _WORD,
            "id": _WORD,
            "url": Field("text", high=1_024),
            "draining": Field("boolean"),
        },
        "{revision: null}: a url with credentials is refused",
    ),
    remove_federation_cluster=Operation(
        "metadata leader", True, {"name": _WORD}, "{revision: null}"
    ),
    put_federation_queue=Operation(
        "metadata leader",
        True,
        {"name": _QUEUE, "revision": Field("integer"), "layout": Field("map", required=False)},
        "{revision: null after a conflict}: compare and swap; revision 0 and no layout mean absent. "
        "A layout is {parts: {cluster: queue id}, slots: [cluster], prefer, move: {source, target, "
        "phase} or null}. A key's slot is xxh3_64(key, seed 1) modulo the number of slots",
    ),
    unsettled=Operation(
        "group leader",
        True,
        {"name": _QUEUE, "partition": _PARTITION, "start": Field("integer")},
        "{ranges: [[start, stop]], more, end, subscriptions: [[first unsettled offset, name, "
        "expires_after]], earliest, discarded: [[start, stop]], "
        "cancelled: [[start, stop]], starts: [[name, offset]], repeated: [[start, stop]], "
        "recorded_from, options, earlier_options: [[stop, options or null]], "
        "lead: [log time, wall time], holds: [[name, offset, target]] or null}: "
        "the offsets that some subscription needs, dead letters included",
    ),
    undelivered=Operation(
        "group leader",
        True,
        {"name": _QUEUE, "partition": _PARTITION, "start": Field("integer")},
        "{ranges: [[start, stop]], dropped}: one page of the messages that no subscription gets, "
        "and how many overflow has ever discarded",
    ),
    set_hold=Operation(
        "all group leaders",
        True,
        {
            "name": _QUEUE,
            "hold": _WORD,
            "target": Field("text", high=255),
            "offsets": Field("pairs", high=MAX_PARTITIONS),
        },
        "{}: keep each partition's stored messages from its offset on (by default 0), without "
        "affecting delivery",
    ),
    remove_hold=Operation("all group leaders", True, {"name": _QUEUE, "hold": _WORD}, "{}"),
    subscribe_partition=Operation(
        "group leader",
        True,
        {
            "name": _QUEUE,
            "partition": _PARTITION,
            "subscription": _SUB,
            "expires_after": Field("integer", high=DELAY_MICROS_MAX),
            "start": Field("integer", required=False),
        },
        "{}: subscribe on one partition, by default at its end; expires_after 0 means never",
    ),
)


def check_queue_name(name: object) -> str:
    """The name itself, if it is one.

    Raises: InvalidQueueName.
    """
    if not isinstance(name, str) or not (_NAME.fullmatch(name) or name in SYSTEM_QUEUES):
        raise InvalidQueueName(
            f"{repr(name)[:100]} is not a queue name: 1 to 80 of A-Z a-z 0-9 . _ -, and it starts "
            "neither with '.' nor with '__'"
        )
    return name


def check_subscription(name: object) -> str:
    """The name itself, if it may name a subscription.

    Raises: InvalidArgument.
    """
    return _check_plain(name, "subscription")


def check_cursor(name: object) -> str:
    """The same for a reader's cursor."""
    return _check_plain(name, "cursor")


def _check_plain(name: object, what: str) -> str:
    if not isinstance(name, str) or not _PLAIN.fullmatch(name):
        raise InvalidArgument(
            f"{repr(name)[:100]} is not a {what} name: 1 to 80 of A-Z a-z 0-9 . _ -"
        )
    return name


def check_request(request: dict[str, Any]) -> Operation:
    """The operation that a CONTROL map asks for, with every field checked.

    Raises: ProtocolError when there is no such operation; InvalidArgument, InvalidQueueName.
    """
    name = request.get("do")
    operation = OPERATIONS.get(name) if type(name) is str else None
    if operation is None:
        raise ProtocolError(f"no operation is called {str(name)[:80]!r}; upgrade the older side")
    for given in request:
        if given != "do" and given not in operation.fields:
            raise InvalidArgument(f"{name} has no field {given[:80]!r}")
    for field_name, field in operation.fields.items():
        value = request.get(field_name)
        if value is not None:
            _check_field(f"{field_name} of {name}", field, value)
        elif field.required:
            raise InvalidArgument(f"{name} needs {field_name}")
    return operation


_TYPES: Final[dict[str, type]] = {
    "queue name": str,
    "subscription": str,
    "cursor": str,
    "text": str,
    "integer": int,
    "boolean": bool,
    "map": dict,
    "bytes": bytes,
    "pairs": list,
}


def _check_field(where: str, field: Field, value: Any) -> None:
    shape = field.shape
    if shape == "start":
        is_name = type(value) is str and value in {"earliest", "latest"}
        if type(value) is dict and value.keys() == {"time"}:
            _check_field(f"the time of {where}", _TIME, value["time"])
        elif not is_name and (type(value) is not int or value < 0):
            raise InvalidArgument(
                f"{where} is 'earliest', 'latest', an offset, or {{time: microseconds}}"
            )
        return
    # Not isinstance: True is an int to Python, and must not pass for a number here.
    given: type = type(value)
    if given is not _TYPES[shape]:
        raise InvalidArgument(f"{where} must be of shape {shape!r}, not {given.__name__}")
    if shape == "queue name":
        check_queue_name(value)
    elif shape in {"subscription", "cursor"}:
        _check_plain(value, shape)
    elif shape == "integer":
        if not field.low <= value <= field.high:
            raise InvalidArgument(f"{where} is {field.low} to {field.high}, not {value}")
    elif shape in {"text", "bytes", "pairs"} and not field.low <= len(value) <= field.high:
        raise InvalidArgument(f"{where} has a length of {field.low} to {field.high}")
    if shape == "pairs" and not all(map(_is_pair, value)):
        raise InvalidArgument(f"{where} is a list of [partition, offset]")


def _is_pair(value: Any) -> bool:
    return (
        type(value) is list
        and len(value) == 2
        and all(type(number) is int and number >= 0 for number in value)
    )
