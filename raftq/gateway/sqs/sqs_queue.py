"""`SqsQueue`: the gateway's view of a raftq queue, with its options and the SQS attributes stored as labels.

A label takes only 256 characters. So a long attribute, such as a policy, is compressed, and split over the labels
`aws:NAME:00` and up.

An SQS queue name can select a raftq subscription, which SQS clients then use like a queue.

    orders                  the subscription `default` of the queue `orders`
    orders~billing          its subscription `billing`
    orders~billing.fifo     the subscription `billing` of the queue `orders.fifo`

No raftq name has a tilde, so these names hide no queue. The suffix stays last, because some libraries
recognize a FIFO queue by it.

An operation on such a name must never change the whole queue: a service that cleans up its own "queue"
would destroy the messages of all others. So an operation has to ask for a subscription to get one, and
`SqsCall.queue` refuses these names.
"""

import re
import zlib
from base64 import b85decode, b85encode
from functools import cached_property
from typing import Final, NamedTuple

from raftq import FederatedQueue, QueueDescription, QueueSummary
from raftq.base.ids import DEFAULT_SUBSCRIPTION
from raftq.base.limits import DEFAULT_MESSAGE_BYTES, KIB, MIB
from raftq.base.queue_options import options_of, wants_marked_bodies
from raftq.base.reserved_names import SQS_LABEL_PREFIX
from raftq.client.internal.setting_checks import MARKED_OVERHEAD_BYTES, OVERHEAD_BYTES
from raftq.errors import InvalidArgument, QueueNotFound
from raftq.gateway.clients import GatewayClient

MAX_MESSAGE_BYTES: Final = MIB
MANAGED_SSE: Final = "SqsManagedSseEnabled"
KMS_KEY: Final = "KmsMasterKeyId"

SEPARATOR: Final = "~"
_FIFO_SUFFIX: Final = ".fifo"
_NAME: Final = re.compile(r"[A-Za-z0-9._-]{1,80}")

MAX_BYTES: Final = 20 * KIB
_PART_CHARACTERS: Final = 255
"""Whole base85 groups, so that parts left behind by a concurrent change decode as harmless trailing bytes."""


class SqsQueue:
    """A raftq queue in SQS terms."""

    def __init__(self, summary: QueueSummary) -> None:
        self.name = summary.name
        self.id = summary.id
        self.partitions = summary.partitions
        self.is_split = isinstance(summary, FederatedQueue) and len(summary.clusters) > 1
        """Whether it has parts in several clusters of a federation."""
        self.config = config = summary.config
        self.is_fifo = config.get("ordering") == "key"
        self.is_encrypted = bool(config.get("encrypted"))
        self.deduplicates = bool(config.get("dedup_window_us"))
        self.dead_letter_queue: str | None = config.get("dead_letter_queue")

    @cached_property
    def labels(self) -> dict[str, str]:
        labels: dict[str, str] = options_of(self.config).get("labels", {})
        return labels

    @property
    def is_partitioned(self) -> bool:
        return self.partitions > 1 or self.is_split

    @property
    def is_from_gateway(self) -> bool:
        return bool(self.setting("CreatedTimestamp"))

    @cached_property
    def is_marked(self) -> bool:
        """Whether the gateway encrypts new messages itself."""
        return wants_marked_bodies(self.config)

    @property
    def stored_bytes(self) -> int:
        """The largest body that the cluster accepts, after any encryption."""
        size: int = self.config.get("max_message_bytes", DEFAULT_MESSAGE_BYTES)
        return size

    @cached_property
    def max_message_bytes(self) -> int:
        native = self.stored_bytes - OVERHEAD_BYTES * self.is_encrypted
        native -= MARKED_OVERHEAD_BYTES * self.is_marked
        return min(native, self.number("MaximumMessageSize") or MAX_MESSAGE_BYTES)

    def setting(self, name: str) -> str:
        """An attribute that is stored as a label; empty if it is not set."""
        return self.labels.get(SQS_LABEL_PREFIX + name, "")

    def settings(self, prefix: str) -> dict[str, str]:
        """The settings whose names start with `prefix`, by the rest of their names."""
        start, items = SQS_LABEL_PREFIX + prefix, sorted(self.labels.items())
        return {key.removeprefix(start): text for key, text in items if key.startswith(start)}

    def number(self, name: str) -> int:
        text = self.setting(name)
        return int(text) if text.isdecimal() else 0


class SubscriptionNames(NamedTuple):
    """The raftq names in an SQS name. They are not validated."""

    queue: str
    subscription: str


class SqsSubscription(NamedTuple):
    """A subscription of an existing queue. The subscription itself may be missing."""

    queue: SqsQueue
    name: str
    is_selected: bool
    """Whether the SQS name spelled it out. `orders` means the whole queue, and `orders~default` does not."""


def split_name(sqs_name: str) -> SubscriptionNames:
    queue, separator, subscription = sqs_name.partition(SEPARATOR)
    if not separator:
        return SubscriptionNames(queue, DEFAULT_SUBSCRIPTION)
    if subscription.endswith(_FIFO_SUFFIX):
        return SubscriptionNames(queue + _FIFO_SUFFIX, subscription.removesuffix(_FIFO_SUFFIX))
    return SubscriptionNames(queue, subscription)


def is_valid_name(subscription: str) -> bool:
    return _NAME.fullmatch(subscription) is not None


async def describe_subscription(client: GatewayClient, subscription: SqsSubscription) -> QueueDescription:
    """Return the subscription's counts. Raises: QueueNotFound, also if a selected subscription does not exist."""
    try:
        description = await client.describe_queue(subscription.queue.name, subscription=subscription.name)
    except InvalidArgument:
        if subscription.is_selected:
            raise QueueNotFound from None
        raise
    if subscription.is_selected and subscription.name not in description.subscriptions:
        raise QueueNotFound
    return description


async def require_existing(client: GatewayClient, subscription: SqsSubscription) -> None:
    """Check that the subscription exists, if the name has selected one. Raises: QueueNotFound."""
    if subscription.is_selected:
        await describe_subscription(client, subscription)


def read_document(queue: SqsQueue, name: str) -> str:
    """Return the attribute's text, or "" if it is not set or a native client has damaged its labels."""
    try:
        data = b85decode("".join(queue.settings(f"{name}:").values()))
        return zlib.decompressobj().decompress(data, MAX_BYTES).decode()
    except ValueError, zlib.error:
        return ""


def document_changes(queue: SqsQueue | None, name: str, text: str) -> dict[str, str | None]:
    """The label changes that replace the document. Empty text removes it."""
    parts: dict[str, str | None] = dict.fromkeys(queue.settings(f"{name}:")) if queue else {}
    data = b85encode(zlib.compress(text.encode(), 9), pad=True).decode() if text else ""
    for number, start in enumerate(range(0, len(data), _PART_CHARACTERS)):
        parts[f"{number:02}"] = data[start : start + _PART_CHARACTERS]
    return {f"{SQS_LABEL_PREFIX}{name}:{number}": part for number, part in parts.items()}
