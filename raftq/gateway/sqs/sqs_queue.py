"""`SqsQueue`: the gateway's view of a raftq queue, with its options and the SQS attributes stored as labels."""

from functools import cached_property
from typing import Final

from raftq import FederatedQueue, QueueSummary
from raftq.base.limits import DEFAULT_MESSAGE_BYTES, MIB
from raftq.base.queue_options import options_of, wants_marked_bodies
from raftq.base.reserved_names import SQS_LABEL_PREFIX
from raftq.client.internal.settings import MARKED_OVERHEAD_BYTES, OVERHEAD_BYTES

MAX_MESSAGE_BYTES: Final = MIB
MANAGED_SSE: Final = "SqsManagedSseEnabled"
KMS_KEY: Final = "KmsMasterKeyId"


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
    def is_from_gateway(self) -> bool:
        return bool(self.setting("CreatedTimestamp"))

    @cached_property
    def is_marked(self) -> bool:
        """Whether the gateway encrypts new messages itself; see `sse`."""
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
