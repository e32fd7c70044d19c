"""The options of a queue, each declared once.

The stored configuration, the client's checks, the feature level that a queue needs, the command
line's flags, the dashboard's form, what mirrors and replays copy, and the reference page all come
from `OPTIONS`. Which options can be combined is decided in `queue/config.py`.

Rules:
1. Users give seconds and None. The stored form has whole microseconds (suffix `_us`), and 0 or ""
   for none. Bounds and defaults here are in the stored form.
2. A stored configuration lists, in the order of this table, the options that differ from their
   defaults. So the order, default, bounds and level of a released option never change.
   A new queue is given other retries than these defaults (`retry_defaults`).
3. Labels are not in the table. Each is stored as one more key, and every copy keeps them.
"""

import math
from base64 import b64decode
from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass
from typing import Any, Final, Literal, NamedTuple

from xxhash import xxh3_64_intdigest

from raftq.base import levels, limits
from raftq.base.limits import SECOND
from raftq.base.reserved_names import FILTERS_LABEL, SQS_LABEL_PREFIX, OwnLabels

LABEL_PREFIX: Final = "label:"
FILTERS_KEY: Final = LABEL_PREFIX + FILTERS_LABEL
FILTERS_BYTES: Final = 192
"""In Base64 this is the longest value that a label may have."""
_FILTER_BITS_PER_NAME: Final = 7
COUNT_MAX: Final = 1 << 50
"""Largest max_messages and max_bytes: sums of them stay within 64 bits."""

Kind = Literal["duration", "size", "count", "rate", "flag", "choice", "queue"]


class SubscriptionPolicy(NamedTuple):
    """The options that a subscription has of its own (`subscription_policy`). Of two, the greater is the newer."""

    revision: int = 0
    """It rises with each change; 0 if the subscription has never had any."""
    text: str = ""
    """The canonical text of a JSON object with the options as a configuration stores them; "" is none."""


NO_POLICY: Final = SubscriptionPolicy()


class SubscriptionSpec(NamedTuple):
    """A subscription's settings, which are the same in every partition. Each copy carries them whole."""

    name: str
    expires_us: int = 0
    """It is deleted after this long without use; 0 is never."""
    filter: str = ""
    """The canonical text of its filter; "" is none."""
    revision: int = 0
    """It rises with each change of the filter (`raftq.base.filters.revisions`)."""
    former_filters: tuple[int, ...] = ()
    """The hashes of the filters that it has had before, oldest first."""
    policy: SubscriptionPolicy = NO_POLICY

    @classmethod
    def of_row(cls, row: Sequence[Any]) -> "SubscriptionSpec":
        """The reverse of `row`."""
        spec = cls(*row)
        return spec._replace(former_filters=tuple(spec.former_filters), policy=SubscriptionPolicy(*spec.policy))

    def without_policy(self) -> "SubscriptionSpec":
        return self._replace(policy=NO_POLICY)

    def row(self) -> tuple[Any, ...]:
        """The form to store or send. It leaves out the unused fields, as the snapshots of released levels do."""
        if self.policy.revision:
            return (*self[:-1], tuple(self.policy))
        if self.revision:
            return self[:-1]
        if self.filter:
            return (self.name, self.expires_us, self.filter)
        return (self.name, self.expires_us)


class AllowedValues(NamedTuple):
    """What an option accepts."""

    kind: Kind
    default: Any
    low: int = 0
    high: int = 0
    or_none: bool = False
    """Whether a count or a size may also be 0 or None."""
    choices: Mapping[str, str] = {}
    """Each choice with its title in a form. The first is the default, and None selects it."""


def _duration(high: int, default: int = 0, *, low: int = 0) -> AllowedValues:
    return AllowedValues("duration", default, low, high)


def _count(high: int, default: int = 0, *, or_none: bool = True) -> AllowedValues:
    return AllowedValues("count", default, 1, high, or_none)


def _size(high: int, default: int = 0, *, or_none: bool = True) -> AllowedValues:
    return AllowedValues("size", default, 1, high, or_none)


def _choice(**titles: str) -> AllowedValues:
    return AllowedValues("choice", next(iter(titles)), choices=titles)


_FLAG: Final = AllowedValues("flag", False)
_QUEUE: Final = AllowedValues("queue", "")
"""The name of another queue, or none."""
_RATE: Final = AllowedValues("rate", 0, high=limits.MAX_DELIVERY_RATE)
"""From one a day to `high` a second. Stored as `exact_rate` writes it, or 0 for none."""


@dataclass(frozen=True, slots=True)
class Option:
    """One option. `needs`, `mirror` and `replay` have no default, so that each is a decision."""

    name: str
    title: str
    """The name in a form."""
    group: str
    """One of `GROUPS`."""
    values: AllowedValues
    _: KW_ONLY
    help: str
    """For the command line, the dashboard and the reference alike."""
    needs: levels.Rule | None
    """The feature level's rule that must apply before the option can differ from its default."""
    mirror: Literal["follows", "at creation", "never"]
    """Whether the target of a mirror (a continuous copy of a queue) takes the source's value, and its changes."""
    replay: bool
    """Whether a queue that is created to replay recorded traffic takes the recorded value."""
    fixed: Literal["order", "encoding", "placement"] | None = None
    """What the option determines about stored messages, if it therefore cannot be changed."""
    is_by_key: bool = False
    """Whether it schedules or limits deliveries by key."""
    unset: str = ""
    """What 0 or None means, in a word or two, if the value does not speak for itself."""

    @property
    def stored_name(self) -> str:
        return f"{self.name}_us" if self.values.kind == "duration" else self.name

    @property
    def description(self) -> str:
        """`help` with the choices, for where they are not shown in a list."""
        choices = self.values.choices
        return f"{self.help} One of: {', '.join(choices)}." if choices else self.help

    @property
    def default(self) -> Any:
        """The stored default as a user gives it: in seconds, and None for none."""
        default = self.values.default
        if not default and (self.unset or self.values.kind not in ("duration", "flag")):
            return None
        return default // SECOND if self.values.kind == "duration" else default


GROUPS: Final = (
    _PARTITIONS := "Partitions and placement",
    _ORDERING := "Ordering",
    _DELIVERY := "Delivery and retries",
    _FAIRNESS := "Fairness and delivery limits",
    _TIMING := "Delay, expiry and deduplication",
    _LIMITS := "Size limits",
    _STORAGE := "Storage and retention",
    _OTHER := "Other",
)
"""The headings under which options are shown, in order."""

# Why some options are not copied:
# - A mirror's target has its own consumers and capacity, and may be at a lower feature level. It
#   takes no backlog limit, fairness, delivery limit, pause or expiry.
# - A replay's target may have no consumers yet, so limits on backlog, age and retention would refuse
#   or drop its messages. Delivery limits and a pause would hold back the consumers that it does have.
# - Neither takes the source's placement or dead-letter queue, and a replay's target can be deleted.
# fmt: off
_TABLE: Final = (
    Option("partitions", "Partitions", _PARTITIONS, _count(limits.MAX_PARTITIONS, 1, or_none=False),
           help=f"Number of partitions, up to {limits.MAX_PARTITIONS}. Can be raised, not lowered.",
           needs=None, mirror="follows", replay=True),
    Option("min_partitions", "Fewest open partitions", _PARTITIONS, _count(limits.MAX_PARTITIONS),
           help="Fewest partitions that an elastic queue uses for messages without a key.",
           needs=None, mirror="follows", replay=True),
    Option("max_partitions", "Most open partitions", _PARTITIONS, _count(limits.MAX_PARTITIONS),
           help="Number of partitions of an elastic queue, which opens them as load grows.",
           needs=None, mirror="follows", replay=True),
    Option("partition_size", "Partition size", _PARTITIONS, _size(COUNT_MAX),
           help="An elastic queue opens another partition at 80% of this backlog.",
           needs=levels.PARTITION_SIZE, mirror="follows", replay=True),
    Option("retain", "Settled messages", _STORAGE, _choice(until_settled="Remove", log="Keep, as a log"),
           help="A log keeps settled messages readable.",
           needs=None, mirror="follows", replay=True),
    Option("retain_seconds", "Log retention time", _STORAGE, _duration(limits.RETENTION_US_MAX),
           help="Make the queue a log that retains messages for this long.",
           needs=None, mirror="follows", replay=False, unset="Unlimited"),
    Option("retain_bytes", "Log retention size", _STORAGE, _size(COUNT_MAX),
           help="Make the queue a log that retains this many bytes, split evenly over the partitions.",
           needs=None, mirror="follows", replay=False, unset="Unlimited"),
    Option("audit_retention", "Audit retention", _STORAGE, _duration(limits.RETENTION_US_MAX, 86_400 * SECOND),
           help="How long settled messages, or those past a log's retention, stay on disk for audits, "
                "up to the nodes' audit_retention_bytes (1 GiB) per partition. 0 disables it.",
           needs=None, mirror="follows", replay=True),
    Option("visibility_timeout", "Visibility timeout", _DELIVERY,
           _duration(limits.VISIBILITY_US_MAX, 30 * SECOND, low=SECOND // 1000),
           help="How long until an unsettled message is redelivered.",
           needs=None, mirror="follows", replay=True),
    Option("max_handling_time", "Maximum handling time", _DELIVERY, _duration(limits.VISIBILITY_US_MAX),
           help="How long a native consumer lets a handler keep one message.",
           needs=None, mirror="follows", replay=True, unset="Unlimited"),
    Option("delivery_limit", "Maximum deliveries", _DELIVERY, _count(limits.MAX_DELIVERY_LIMIT, 5),
           help="Failed deliveries before a message is dead-lettered. Unless you name it or a dead-letter queue, "
                "it spares SQS consumers, and the keyed messages of a queue ordered by key.",
           needs=None, mirror="follows", replay=True, unset="Unlimited"),
    Option("dead_letter_queue", "Dead-letter queue", _DELIVERY, _QUEUE,
           help="The queue to forward dead letters to. Without one they stay in their own.",
           needs=None, mirror="never", replay=False, unset="None"),
    Option("message_ttl", "Message retention", _TIMING, _duration(limits.DELAY_US_MAX),
           help="How long until an unsettled message expires.",
           needs=None, mirror="follows", replay=False, unset="Unlimited"),
    Option("on_expiry", "Expired messages", _TIMING, _choice(dead_letter="Dead-letter", discard="Discard"),
           help="What happens to a message that expires.",
           needs=None, mirror="follows", replay=True),
    Option("delay", "Delivery delay", _TIMING, _duration(limits.DELAY_US_MAX),
           help="How long a new message waits for delivery, unless it has its own delay.",
           needs=None, mirror="follows", replay=True),
    Option("priorities", "Priorities", _ORDERING, _count(limits.MAX_PRIORITIES, 1, or_none=False),
           help=f"Number of priorities, up to {limits.MAX_PRIORITIES}. They are numbered from 0.",
           needs=None, mirror="at creation", replay=True, fixed="order"),
    Option("ordering", "Ordering", _ORDERING,
           _choice(arrival="By arrival", key="Strict per key (FIFO)", timestamp="By timestamp"),
           help="The delivery order. Ordered by key, a key has one delivery in flight, which can hold "
                "several of its messages: handle them in order.",
           needs=None, mirror="at creation", replay=True, fixed="order"),
    Option("reorder_window", "Reorder window", _ORDERING, _duration(limits.REORDER_US_MAX),
           help="How long a queue ordered by timestamp holds messages for sorting; 1 second by default. "
                "One that arrives after a newer one was delivered is dead-lettered as late. "
                "Can be raised, not lowered.",
           needs=None, mirror="at creation", replay=True),
    Option("dedup_window", "Deduplication window", _TIMING, _duration(limits.DEDUP_US_MAX),
           help="How long a deduplication id is remembered. Duplicates are not delivered.",
           needs=None, mirror="follows", replay=True, unset="Off"),
    Option("max_message_bytes", "Maximum message size", _LIMITS,
           _size(limits.MAX_MESSAGE_BYTES, limits.DEFAULT_MESSAGE_BYTES, or_none=False),
           help="The largest message body, such as 256 KiB.",
           needs=None, mirror="follows", replay=True),
    Option("max_messages", "Backlog limit in messages", _LIMITS, _count(COUNT_MAX),
           help="Most messages in the backlog, split evenly over the partitions.",
           needs=None, mirror="never", replay=False, unset="Unlimited"),
    Option("max_bytes", "Backlog limit in bytes", _LIMITS, _size(COUNT_MAX),
           help="Most bytes in the backlog, split evenly over the partitions.",
           needs=None, mirror="never", replay=False, unset="Unlimited"),
    Option("overflow", "When full", _LIMITS,
           _choice(reject="Reject new messages", drop_oldest="Discard the oldest",
                   dead_letter="Dead-letter the oldest"),
           help="A full queue rejects new messages, so that senders wait, or discards or dead-letters its oldest.",
           needs=None, mirror="never", replay=False),
    Option("compression", "Compression", _STORAGE, _choice(none="None", lz4="LZ4", zstd="Zstandard"),
           help="Compress messages on the wire and on disk.",
           needs=None, mirror="follows", replay=True),
    Option("encrypted", "Encrypted", _STORAGE, _FLAG,
           help="Clients encrypt bodies with a key that no node has.",
           needs=None, mirror="at creation", replay=True, fixed="encoding"),
    Option("backoff", "First retry delay", _DELIVERY, _duration(limits.BACKOFF_US_MAX),
           help="The delay before the first retry. It doubles with each failure. An SQS queue, or one that is "
                "created without a limit on deliveries, has none by default.",
           needs=None, mirror="follows", replay=True, unset="None"),
    Option("colocate_with", "Colocated with", _PARTITIONS, _QUEUE,
           help="Use the Raft groups of this queue, which must have as many partitions, to allow "
                "transactions across both.",
           needs=None, mirror="never", replay=False, fixed="placement"),
    Option("acks", "Acknowledge a send", _STORAGE,
           _choice(quorum="Once a quorum has it", leader="Once the leader has it", none="At once"),
           help="The default acknowledgement mode. Any but quorum can lose messages.",
           needs=None, mirror="follows", replay=True),
    Option("dedicated", "Dedicated Raft groups", _PARTITIONS, _FLAG,
           help="Give each partition, up to 64, its own Raft group, apart from other queues' logs and syncs. "
                "Each group costs files and some CPU even when idle, so use it for a few busy queues.",
           needs=None, mirror="never", replay=False, fixed="placement"),
    Option("protected", "Protected from deletion", _OTHER, _FLAG,
           help="Refuse to delete the queue.",
           needs=None, mirror="follows", replay=False),
    Option("semantics", "Delivery rules", _DELIVERY, _choice(native="Native", sqs="SQS"),
           help="Whose rules apply to retention, retries and message groups: raftq's or those of Amazon SQS.",
           needs=levels.SQS_SEMANTICS, mirror="follows", replay=True),
    Option("fair", "Fair", _FAIRNESS, _FLAG,
           help="Deliver next from the key with the fewest messages in flight.",
           needs=levels.FAIR_QUEUES, mirror="never", replay=True, is_by_key=True),
    Option("paused", "Paused", _FAIRNESS, _FLAG,
           help="Deliver nothing until the queue is resumed. Sends go on.",
           needs=levels.FAIR_QUEUES, mirror="never", replay=False),
    Option("max_in_flight", "Maximum in flight", _FAIRNESS, _count(limits.MAX_IN_FLIGHT_MESSAGES),
           help="Most unsettled messages of each subscription.",
           needs=levels.FAIR_QUEUES, mirror="never", replay=False, unset="Unlimited"),
    Option("max_in_flight_per_key", "Maximum in flight per key", _FAIRNESS, _count(limits.MAX_IN_FLIGHT_MESSAGES),
           help="Most unsettled messages of each key in a subscription.",
           needs=levels.FAIR_QUEUES, mirror="never", replay=False, is_by_key=True, unset="Unlimited"),
    Option("delivery_rate", "Delivery rate", _FAIRNESS, _RATE,
           help="Most deliveries of each subscription, per second or like 600/m.",
           needs=levels.FAIR_QUEUES, mirror="never", replay=False, unset="Unlimited"),
    Option("delivery_rate_per_key", "Delivery rate per key", _FAIRNESS, _RATE,
           help="Most deliveries of each key, per second or like 600/m.",
           needs=levels.FAIR_QUEUES, mirror="never", replay=False, is_by_key=True, unset="Unlimited"),
    Option("delivery_burst", "Delivery burst", _FAIRNESS, _count(limits.MAX_DELIVERY_BURST),
           help="Deliveries that the rate allows at once.",
           needs=levels.FAIR_QUEUES, mirror="never", replay=False, unset="One second's worth"),
    Option("delivery_burst_per_key", "Delivery burst per key", _FAIRNESS, _count(limits.MAX_DELIVERY_BURST),
           help="Deliveries that the rate per key allows at once.",
           needs=levels.FAIR_QUEUES, mirror="never", replay=False, unset="One second's worth"),
    Option("index_keys", "Index keys", _STORAGE, _FLAG,
           help="Keep a version of each key and an index of its messages, for reads by key and "
                "conditional appends. Partitions cannot be added later.",
           needs=levels.KEY_INDEX, mirror="at creation", replay=True, fixed="encoding"),
    Option("keep_last", "Messages kept per key", _STORAGE, _count(limits.MAX_KEEP_LAST),
           help="Make the queue a log that keeps this many of each key's newest messages, and removes "
                "older ones in the background. Needs index_keys.",
           needs=levels.REMOVAL, mirror="follows", replay=False, unset="All"),
    Option("forget_keys", "Forget keys without messages", _STORAGE, _FLAG,
           help="Forget a key and its version once it has no message left. Needs index_keys.",
           needs=levels.REMOVAL, mirror="follows", replay=False),
    Option("max_backoff", "Longest retry delay", _DELIVERY, _duration(limits.BACKOFF_US_MAX),
           help="The delay at which the backoff stops doubling. If you name a backoff and a limit on deliveries, "
                "it is a day by default.",
           needs=levels.DEFAULT_RETRIES, mirror="follows", replay=True, unset="A day"),
    Option("implicit_limit", "Limit is the default", _DELIVERY, _FLAG,
           help="Use the default delivery limit, with its exceptions. Naming a limit switches this off.",
           needs=levels.DEFAULT_RETRIES, mirror="follows", replay=True),
    Option("expires_after", "Delete when unused for", _TIMING, _duration(limits.DELAY_US_MAX),
           help="Delete the queue and its messages once nobody has received from it, read it or declared it "
                "for this long. Sends do not count, but a delayed message does until it is due.",
           needs=levels.QUEUE_EXPIRY, mirror="never", replay=False, unset="Never"),
)
# fmt: on

OPTIONS: Final = {each.name: each for each in _TABLE}
STORED: Final = {each.stored_name: each for each in _TABLE}
DEFAULTS: Final = {each.stored_name: each.values.default for each in _TABLE}
"""What a stored configuration means by leaving a name out."""
BY_GROUP: Final = tuple(sorted(_TABLE, key=lambda each: GROUPS.index(each.group)))

DELIVERY_OPTIONS: Final = tuple(each.name for each in _TABLE if each.needs is levels.FAIR_QUEUES)
"""Fairness, delivery limits and the pause."""
KEY_OPTIONS: Final = tuple(each.name for each in _TABLE if each.is_by_key)
RAISABLE_OPTIONS: Final = ("delivery_limit", "dedup_window", "retain_seconds")
"""An update with `only_raise` can change these."""
ORDER_OPTIONS: Final = tuple(sorted(each.name for each in _TABLE if each.fixed == "order"))
ENCODING_OPTIONS: Final = tuple(each.name for each in _TABLE if each.fixed == "encoding")
LINK_OPTIONS: Final = tuple(each.name for each in _TABLE if each.values is _QUEUE)
"""They name another queue, which a copy on another cluster may lack or know by another name."""


def needed_level(config: Mapping[str, object]) -> int:
    """The feature level that a stored configuration needs."""
    rules = (STORED[name].needs for name in config if name in STORED)
    return max((rule.level for rule in rules if rule), default=1)


def higher_options(config: Mapping[str, Any], options: Mapping[str, Any]) -> dict[str, Any]:
    """Those of the options, each a count or seconds, that exceed their values in a stored configuration."""
    higher = {}
    for name, value in options.items():
        option = OPTIONS[name]
        unset = math.inf if option.unset == "Unlimited" else 0
        wanted = round((value or 0) * (SECOND if option.values.kind == "duration" else 1))
        present = config.get(option.stored_name, option.values.default)
        if (wanted or unset) > (present or unset):
            higher[name] = value
    return higher


def options_of(config: Mapping[str, Any]) -> dict[str, Any]:
    """A stored configuration as arguments of `create_queue`, with any options of a newer release.

    They always name the retries, or a copy would get those of a new queue.
    """
    options: dict[str, Any] = {"delivery_limit": DEFAULTS["delivery_limit"], "backoff": None}
    for name, value in config.items():
        if name == FILTERS_KEY:
            continue
        if name.startswith(LABEL_PREFIX):
            options.setdefault("labels", OwnLabels())[name.removeprefix(LABEL_PREFIX)] = value
        elif name.endswith("_us") and isinstance(value, int):
            options[name.removesuffix("_us")] = value / SECOND
        else:
            options[name] = value
    return options


def labels_of(config: Mapping[str, Any]) -> dict[str, str]:
    """All labels of a stored configuration, also the reserved ones."""
    return {name.removeprefix(LABEL_PREFIX): text for name, text in config.items() if name.startswith(LABEL_PREFIX)}


ENCRYPTION_MARK: Final = b"\xffraftq\0\1"
"""Begins an encrypted body in a queue that also has plain ones. It is not UTF-8, so no SQS client can send it."""


def wants_marked_bodies(config: Mapping[str, Any]) -> bool:
    """Whether SQS attributes ask for encryption, which a queue without `encrypted` leaves to its senders."""
    return not config.get("encrypted") and labels_ask_for_encryption(config, prefix=LABEL_PREFIX)


_MANAGED_LABEL: Final = SQS_LABEL_PREFIX + "SqsManagedSseEnabled"
_KMS_KEY_LABEL: Final = SQS_LABEL_PREFIX + "KmsMasterKeyId"
ENCRYPTION_LABELS: Final = (_MANAGED_LABEL, _KMS_KEY_LABEL)


def labels_ask_for_encryption(labels: Mapping[str, Any], *, prefix: str = "") -> bool:
    """Whether the SQS attributes among labels, whose names have this prefix, ask for encryption."""
    is_managed = labels.get(prefix + _MANAGED_LABEL) == "true"
    has_kms_key = bool(labels.get(prefix + _KMS_KEY_LABEL))
    return is_managed or has_kms_key


def filter_bits(config: Mapping[str, Any]) -> int:
    """The bits of `FILTERS_LABEL`, which is a Bloom filter of the names that have had a filter."""
    try:
        return int.from_bytes(b64decode(config.get(FILTERS_KEY, "")))
    except ValueError:
        return 0  # A user has written something else under this name.


def filter_bits_of_name(subscription: str) -> int:
    """The bits that a name sets in `FILTERS_LABEL`. They are stored, so the size and the hash must not change."""
    bits = 0
    for seed in range(_FILTER_BITS_PER_NAME):
        position = xxh3_64_intdigest(subscription.encode(), seed) % (8 * FILTERS_BYTES)
        bits |= 1 << position
    return bits


def may_have_had_filter(config: Mapping[str, Any], subscription: str) -> bool:
    """Return whether a queue with this stored configuration may have had a filter under this name."""
    missing_bits = filter_bits_of_name(subscription) & ~filter_bits(config)
    return not missing_bits


def exported_options(config: Mapping[str, Any]) -> dict[str, Any]:
    """The arguments that create the queue on another cluster, without its colocation."""
    options: dict[str, Any] = {"labels": OwnLabels()} | options_of(config)
    options.pop("colocate_with", None)
    if FILTERS_KEY in config:
        options["labels"][FILTERS_LABEL] = config[FILTERS_KEY]
    return options
