"""Every name that raftq uses for itself among its users' cursors, subscriptions, labels, headers, queues and errors.

A cursor is a reader's named, stored offset, and a label is a key and value on a queue. Some features keep their
state in such names, because every release can store those. Each is declared here once, with its owner and its
meaning. Code that lists, compares or copies names calls the functions at the end, so it cannot overlook one.
`docs/reference/reserved-names.md` is generated from the declarations.

Rules:

1. The names are stored, so none may change.
2. New replicated state gets a typed field behind a feature level, and no name here. Users notice hidden state:
   it takes their cursors and labels, of which a queue has a limited number.

Reserved labels, in which raftq stores settings of a queue, are kept apart from the labels of its users:

1. Only raftq's own code writes a reserved label. One of them says that an SQS queue's bodies are encrypted.
2. A user's update merges. To replace all labels would remove those that the user never saw.
3. A user may give the label of a `Jobs` application to a queue that has none, but not change it.
   The queue's jobs would pass to another application.
"""

from collections.abc import Mapping
from dataclasses import KW_ONLY, dataclass
from typing import Any, Final, Literal, get_args

from raftq.errors import InvalidArgument

Kind = Literal["cursor", "subscription", "label", "header", "queue", "error"]


@dataclass(frozen=True, slots=True)
class ReservedName:
    """One name, or with `is_prefix` all names that begin with `text`, or with `is_suffix` all that end in it."""

    kind: Kind
    text: str
    _: KW_ONLY
    owner: str
    """The package or module that writes it."""
    meaning: str
    is_copied: bool = True
    """Whether a copy that is made through the client carries it. `COPIES` names those, for the kinds that have any.

    Partition moves, backups and standbys copy a partition's state whole, and do not consult this.
    """
    is_prefix: bool = False
    is_suffix: bool = False
    is_node_only: bool = False
    """Clients can neither list nor change this cursor."""
    is_compared: bool = True
    """Whether this label counts when a program's declaration of a queue is compared with the existing queue."""


COPIES: Final[dict[Kind, str]] = {
    "subscription": "the copying of subscriptions between the clusters of a federation",
    "label": "a queue that a mirror, a move or a restore creates",
    "header": "a dead letter that is sent back to its queue",
}

DECLARED: Final[list[ReservedName]] = []


def _declare(name: ReservedName) -> str:
    DECLARED.append(name)
    return name.text


# fmt: off

# --- Cursors that nodes write ------------------------------------------------------------------

READY_CANCELS_CURSOR: Final = _declare(ReservedName(
    "cursor", "raftq-cancels-ready", is_prefix=True, owner="queue.administration.chosen_messages",
    meaning="A ready message of this partition has been cancelled. Without it, a mirror looks only for "
            "cancellations of scheduled messages, and would deliver the copy.",
    is_node_only=True,
))
PENDING_CURSOR_PREFIX: Final = _declare(ReservedName(
    "cursor", "raftq-pending-", is_prefix=True, owner="server.subscriptions",
    meaning="The subscription whose hashed name follows is being created or deleted. "
            "The offset is the fencing token of that change.",
    is_node_only=True,
))
READS_ALL_CURSOR_PREFIX: Final = _declare(ReservedName(
    "cursor", "raftq-pending-all-", is_prefix=True, owner="server.admin.queue_growth",
    meaning="The reader of the cursor whose hashed name follows reads all partitions.",
    is_node_only=True,
))
SKIPPED_CURSOR_PREFIX: Final = _declare(ReservedName(
    "cursor", "raftq-skipped-", is_prefix=True, owner="server.standby_partitions",
    meaning="The promotion of a standby has left out the range of offsets that follows.",
    is_node_only=True,
))
WITHHELD_CURSOR: Final = _declare(ReservedName(
    "cursor", "raftq-skipped-settled", owner="queue.administration.removal",
    meaning="Below its offset, readers get no settled message, because `delete_key` could not reach them all. "
            "It shares the prefix of promotions, so that released nodes do not take it for a reader.",
    is_node_only=True,
))
_UNFOLDED_CURSOR_PREFIX: Final = _declare(ReservedName(
    "cursor", "raftq-unfolded-", is_prefix=True, owner="queue.administration.folding",
    meaning="Followed by `until`. The offset is the log time until which the partition keeps a record of each "
            "finished message. Only stored data has it.",
))
UNFOLDED_UNTIL_CURSOR: Final = _UNFOLDED_CURSOR_PREFIX + "until"

# --- Cursors and subscriptions that mirrors and federations write ------------------------------

FIRST_PASS_CURSOR: Final = _declare(ReservedName(
    "cursor", "raftq-first-pass", is_prefix=True, owner="federation.mirrors.queue_mirror",
    meaning="The mirror into this queue has not yet finished copying the backlog that it began with.",
))
MIRRORED_FROM_CURSOR: Final = _declare(ReservedName(
    "cursor", "raftq-mirrored-from", is_prefix=True, owner="federation.mirrors.queue_mirror",
    meaning="The source offset from which the mirror into this queue has copied every message. Audits read it.",
))
UPSTREAM_CURSOR_PREFIX: Final = _declare(ReservedName(
    "cursor", "raftq-mirror-", is_prefix=True, owner="federation.mirrors.queue_mirror",
    meaning="The ids of a mirror's source and of one queue upstream of it follow. They reveal a loop of mirrors.",
))
ORIGIN_CURSOR_PREFIX: Final = _declare(ReservedName(
    "cursor", "raftq-origin-", is_prefix=True, owner="federation.queue_origin",
    meaning="The cluster and id that this queue first had follow. Mirrors know it by them after a move or a restore.",
))
LAYOUT_CURSOR_PREFIX: Final = _declare(ReservedName(
    "cursor", "raftq-slot-", is_prefix=True, owner="federation.clusters.cursor_markers",
    meaning="This queue's position in a federated queue follows, so that a lost registry can be rebuilt.",
))
SUBSCRIBED_CURSOR_PREFIX: Final = _declare(ReservedName(
    "cursor", "raftq-slot-subscribed-", is_prefix=True, owner="federation.clusters.cursor_markers",
    meaning="Every cluster of this federated queue has the subscription whose hashed name follows.",
))
HOLD_PREFIX: Final = _declare(ReservedName(
    "subscription", "raftq-mirror-", is_prefix=True, owner="federation.mirrors.retention_holds",
    meaning="The name of a mirror's hold, which keeps the messages that it has not copied yet. "
            "Stored data can have a subscription in its place.",
    is_copied=False,
))
MOVE_GUARD_PREFIX: Final = _declare(ReservedName(
    "subscription", "raftq-move", is_prefix=True, owner="federation.moves.legacy",
    meaning="Keeps a queue's messages during an unfinished move of 0.9.0 or earlier.",
    is_copied=True,
))
STAND_IN_SUBSCRIPTION: Final = _declare(ReservedName(
    "subscription", "raftq-stand-in", owner="queue.state.portable",
    meaning="In a copy of a log without subscriptions, the one that feature level 9 requires. "
            "It expires as soon as the log may be without it.",
    is_copied=False,
))
REPLAY_SUBSCRIPTION: Final = _declare(ReservedName(
    "subscription", "raftq-replay-verification", owner="spark.pipeline.consumers",
    meaning="Keeps the messages of a replay with consumers until they have been verified.",
    is_copied=True,
))

# --- Labels ------------------------------------------------------------------------------------

FILTERS_LABEL: Final = _declare(ReservedName(
    "label", "raftq:filters", owner="server.subscriptions.filter_checks",
    meaning="A Bloom filter of the subscription names that have had a filter, so that a receive of 0.9.0 does not "
            "create such a subscription again without it. Clients do not show it.",
    is_copied=True,
))
MOVE_LABEL: Final = _declare(ReservedName(
    "label", "raftq:move", owner="federation.moves",
    meaning="This queue is the unfinished target of an exact move, and refuses publishes. "
            "The value identifies the attempt.",
    is_copied=True,
))
RESTORE_LABEL: Final = _declare(ReservedName(
    "label", "raftq-restore", owner="backup.restore",
    meaning="This queue is being restored from the backup that the value names.",
    is_copied=True,
))
APPLICATION_LABEL: Final = _declare(ReservedName(
    "label", "raftq-jobs", owner="latency_workloads",
    meaning="A `Jobs` application has created this queue. The value is its `queue_prefix`. "
            "You may give it to a queue that lacks it.",
    is_copied=True,
))
SQS_LABEL_PREFIX: Final = _declare(ReservedName(
    "label", "aws:", is_prefix=True, owner="gateway.sqs",
    meaning="An SQS attribute or permission for which raftq has no queue option.",
    is_copied=True,
))
SQS_CREATED_LABEL: Final = _declare(ReservedName(
    "label", "aws:CreatedTimestamp", owner="gateway.sqs",
    meaning="When the SQS API created this queue. Its messages' SQS ids are derived from this.",
    is_copied=True,
))
SQS_MOVE_LABEL_PREFIX: Final = _declare(ReservedName(
    "label", "aws:Move:", is_prefix=True, owner="gateway.sqs.move_tasks",
    meaning="The state of one of the latest SQS message move tasks.",
    is_copied=True, is_compared=False,
))
SQS_REDRIVEN_LABEL_PREFIX: Final = _declare(ReservedName(
    "label", "aws:Redriven:", is_prefix=True, owner="gateway.sqs.move_tasks",
    meaning="The result of the latest SQS message move task for the subscription whose name follows.",
    is_copied=True, is_compared=False,
))
KOMBU_NAME_LABEL: Final = _declare(ReservedName(
    "label", "kombu-queue", owner="contrib.kombu",
    meaning="The name by which Celery knows this queue.",
    is_copied=True,
))
KOMBU_DECLARED_LABEL: Final = _declare(ReservedName(
    "label", "kombu-declared", owner="contrib.kombu",
    meaning="Celery has created this queue, with this lifetime.",
    is_copied=True,
))
KOMBU_PRIORITY_LABEL: Final = _declare(ReservedName(
    "label", "kombu-max-priority", owner="contrib.kombu",
    meaning="The declared `x-max-priority`, where that exceeds the priorities that a queue can have.",
    is_copied=True,
))
KOMBU_ARGUMENT_LABELS: Final = tuple(
    _declare(ReservedName(
        "label", f"x-{argument}", owner="contrib.kombu",
        meaning="The argument of this name, as Celery has last declared it.",
        is_copied=True,
    ))
    for argument in (
        "expires", "message-ttl", "max-length", "max-length-bytes", "overflow", "delivery-limit",
        "dead-letter-exchange", "dead-letter-routing-key", "fair", "paused", "max-in-flight",
        "max-in-flight-per-key", "delivery-rate", "delivery-rate-per-key", "delivery-burst", "delivery-burst-per-key",
    )
)

# --- Headers -----------------------------------------------------------------------------------

DEAD_HEADER_PREFIX: Final = _declare(ReservedName(
    "header", "raftq-dead-", is_prefix=True, owner="server.dead_letter_forwarder",
    meaning="Where a message in a dead-letter queue came from, and why it died.",
    is_copied=False,
))
RETURNED_HEADER: Final = _declare(ReservedName(
    "header", "raftq-dead-returned", owner="client.internal.dead_letter_return",
    meaning="This dead letter was sent back for one subscription. "
            "The consumers of all others acknowledge it without handling it.",
    is_copied=False,
))
WITHHELD_HEADER: Final = _declare(ReservedName(
    "header", "raftq-dead-withheld", owner="server.handlers",
    meaning="This dead letter was sent back for another subscription, and the user may not read it. "
            "The node has left out its body, key and headers.",
    is_copied=False,
))
FOREIGN_HEADER: Final = _declare(ReservedName(
    "header", "raftq-dead-foreign", owner="server.dead_letter_forwarder",
    meaning="This dead letter had been sent back for one subscription, and has died in another. "
            "Sending it back again only removes it.",
    is_copied=False,
))
REPORTED_HEADER: Final = _declare(ReservedName(
    "header", "raftq-dead-reported", owner="server.dead_letter_forwarder",
    meaning="Workers had dealt with this dead letter before it was forwarded, so it gets no further on_failure.",
    is_copied=False,
))
FIRST_JOB_HEADER: Final = _declare(ReservedName(
    "header", "raftq-first-job", owner="client.internal.dead_letter_return",
    meaning="This job was sent back from a dead-letter queue. The queue, partition, offset and timestamp "
            "with which it was first enqueued lead to its progress.",
    is_copied=True,
))
SCHEDULE_HEADER: Final = _declare(ReservedName(
    "header", "raftq-schedule", owner="worker.recurring",
    meaning="The name of the schedule that sent this message.",
    is_copied=True,
))
SCHEDULED_AT_HEADER: Final = _declare(ReservedName(
    "header", "raftq-scheduled-at", owner="worker.recurring",
    meaning="The time for which that schedule sent it.",
    is_copied=True,
))
SQS_HEADER_PREFIX: Final = _declare(ReservedName(
    "header", "aws.", is_prefix=True, owner="gateway.sqs",
    meaning="An SQS system attribute of this message.",
    is_copied=True,
))
SQS_TYPE_HEADER_PREFIX: Final = _declare(ReservedName(
    "header", "aws.type.", is_prefix=True, owner="gateway.sqs",
    meaning="The SQS data type of the message attribute whose name follows.",
    is_copied=True,
))
SENTRY_TRACE_HEADER: Final = _declare(ReservedName(
    "header", "sentry-trace", owner="contrib.sentry",
    meaning="The Sentry trace in which this message was sent.",
    is_copied=True,
))
SENTRY_BAGGAGE_HEADER: Final = _declare(ReservedName(
    "header", "sentry-baggage", owner="contrib.sentry",
    meaning="The baggage of that trace.",
    is_copied=True,
))
UNIQUE_TERMS_HEADER: Final = _declare(ReservedName(
    "header", "unique-terms", owner="jobs.unique",
    meaning="In the log of results, the key, priority and due time with which a unique job was enqueued.",
    is_copied=True,
))
UNIQUE_TYPES_HEADER: Final = _declare(ReservedName(
    "header", "unique-types", owner="jobs.unique",
    meaning="Identifies the types of that job's arguments.",
    is_copied=True,
))
UNIQUE_NAMES_HEADER: Final = _declare(ReservedName(
    "header", "unique-names", owner="jobs.unique",
    meaning="The names of that job's positional arguments.",
    is_copied=True,
))
UNIQUE_PARAMETERS_HEADER: Final = _declare(ReservedName(
    "header", "unique-parameters", owner="jobs.unique",
    meaning="A digest of each other parameter of that job's task.",
    is_copied=True,
))

# --- Queues and errors that change a node's statistics, and never a delivery -------------------

LONG_RUNNING_QUEUE_SUFFIX: Final = _declare(ReservedName(
    "queue", "raftq-flows", is_suffix=True, owner="jobs.flows",
    meaning="This queue's messages are long-running: they stay in flight for up to weeks, and pass from consumer "
            "to consumer. Nodes count neither that time as their age nor those redeliveries as retries.",
))
NO_HANDLER_ERROR_PREFIX: Final = _declare(ReservedName(
    "error", "UnknownTask: ", is_prefix=True, owner="latency_workloads",
    meaning="The consumer has postponed this message because it has no handler for it. "
            "Nodes count it as being retried, although the nack used up no attempt.",
))

# fmt: on

LONG_RUNNING_EXPLANATION: Final = "They are flows, which stay in flight while they wait for their jobs"
"""What `raftq queue why` says of the long-running messages in flight."""

DEAD_QUEUE_HEADER: Final = DEAD_HEADER_PREFIX + "queue"
DEAD_REASON_HEADER: Final = DEAD_HEADER_PREFIX + "reason"
DEAD_ERROR_HEADER: Final = DEAD_HEADER_PREFIX + "error"
SQS_SENDER_HEADER: Final = SQS_HEADER_PREFIX + "SenderId"

# --- What listings, comparisons and copies need to know ----------------------------------------


class _NameSet:
    """The names that some declarations cover. A membership test takes two lookups."""

    def __init__(self, declarations: list[ReservedName]) -> None:
        self.prefixes = tuple(each.text for each in declarations if each.is_prefix)
        self._exact = frozenset(each.text for each in declarations if not each.is_prefix)

    def __contains__(self, name: str) -> bool:
        return name in self._exact or name.startswith(self.prefixes)


_CURSORS: Final = _NameSet([each for each in DECLARED if each.kind == "cursor"])
_NODE_ONLY_CURSORS: Final = _NameSet([each for each in DECLARED if each.is_node_only])
_LABELS: Final = _NameSet([each for each in DECLARED if each.kind == "label"])
_UNCOMPARED_LABELS: Final = _NameSet([each for each in DECLARED if not each.is_compared])
_UNCOPIED: Final = {
    kind: _NameSet([each for each in DECLARED if each.kind == kind and not each.is_copied]) for kind in get_args(Kind)
}


def is_internal_cursor(*, queue: str, cursor: str) -> bool:
    """Whether raftq keeps state in this cursor. It then has no reader, and its lag means nothing."""
    is_celery_checkpoint = cursor == "checkpoint" and queue.endswith("kombu.topology")
    return is_celery_checkpoint or cursor in _CURSORS


def is_long_running(queue: str) -> bool:
    """Whether this queue's messages are meant to stay in flight, so that doing so shows no fault."""
    return queue.endswith(LONG_RUNNING_QUEUE_SUFFIX)


def node_only_prefix(cursor: str) -> str | None:
    """Return the prefix that hides this cursor from clients, or None if they may list and change it."""
    return next((each for each in _NODE_ONLY_CURSORS.prefixes if cursor.startswith(each)), None)


def is_copied(kind: Kind, name: str) -> bool:
    """Whether the copies that `COPIES` names carry this name. They carry all of a user's names."""
    return name not in _UNCOPIED[kind]


def is_reserved_label(label: str) -> bool:
    return label in _LABELS


def is_compared(label: str) -> bool:
    """Whether a program that declares an existing queue has to name this label for the two to be equal."""
    return label not in _UNCOMPARED_LABELS


_RECORDS: Final = (FILTERS_LABEL, MOVE_LABEL, RESTORE_LABEL)
"""The reserved labels that are no settings: nodes keep the first by themselves, and the others end with a copy."""


class OwnLabels(dict[str, Any]):
    """Labels that raftq's own code gives to the client. They may be reserved, and `update_queue` replaces all."""


class OwnSender(str):
    """An SQS sender that raftq's own code gives to the client. The client leaves any other value of that header out."""

    __slots__ = ()


def without_copied_sender(headers: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the headers to send. A node would refuse the SQS sender of a program that passes headers on."""
    if SQS_SENDER_HEADER not in headers:
        return headers
    sent = dict(headers)
    if isinstance(sent[SQS_SENDER_HEADER], OwnSender):
        sent[SQS_SENDER_HEADER] = str(sent[SQS_SENDER_HEADER])
    else:
        del sent[SQS_SENDER_HEADER]
    return sent


def user_labels(labels: Mapping[str, str]) -> dict[str, str]:
    """The labels that a user may name."""
    return {name: text for name, text in labels.items() if _is_for_users(name)}


def check_user_labels(labels: object) -> None:
    """Refuse reserved names (rule 1). The cluster checks the types and lengths. Raises: InvalidArgument."""
    if isinstance(labels, OwnLabels) or not isinstance(labels, Mapping):
        return
    for name in labels:
        if isinstance(name, str) and not _is_for_users(name):
            raise InvalidArgument(
                f"the label {name!r:.100} is reserved for a setting of raftq; choose another name, "
                "or change the setting where it was made, such as through the SQS API"
            )


def check_application_is_kept(present: Mapping[str, str], changes: Mapping[str, str | None]) -> None:
    """Refuse to change or remove the label of an application (rule 3). Raises: InvalidArgument."""
    prefix = present.get(APPLICATION_LABEL)
    if prefix is not None and changes.get(APPLICATION_LABEL, prefix) != prefix:
        raise InvalidArgument(
            f"the label {APPLICATION_LABEL!r} is reserved once it is set: the queue belongs to the application "
            f"with the prefix {prefix!r}; give another application a queue of its own"
        )


def merged_labels(present: Mapping[str, str], changes: Mapping[str, str | None]) -> dict[str, str]:
    """The labels after these changes, in which None removes one."""
    return {name: text for name, text in {**present, **changes}.items() if text is not None}


def with_settings_of(labels: Mapping[str, str], present: Mapping[str, str]) -> dict[str, str]:
    """A whole set of labels, with the present settings if it names none, because its author then knows of none."""
    if any(map(_is_setting, labels)):
        return dict(labels)
    return {name: text for name, text in present.items() if _is_setting(name)} | dict(labels)


def replaced_labels(present: Mapping[str, str], labels: Mapping[str, str]) -> dict[str, str]:
    """The labels after an update that replaces them, as a copy's does, and any of a client of 0.9.0."""
    application = {name: text for name, text in present.items() if name == APPLICATION_LABEL}
    return application | with_settings_of(labels, present)


def _is_for_users(name: str) -> bool:
    return name == APPLICATION_LABEL or not is_reserved_label(name)


def _is_setting(name: str) -> bool:
    return not _is_for_users(name) and name not in _RECORDS
