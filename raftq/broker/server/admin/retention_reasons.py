"""Names, for `raftq queue why`, the subscriptions that are further behind than their log's retention."""

from collections import Counter
from collections.abc import Iterator, Sequence

from raftq.base.text.plurals import counted
from raftq.base.wire import operations as ops
from raftq.broker.queue.config import QueueConfig
from raftq.broker.server.admin.reasons import QueueReason

_REMEDY = "start its consumer, or unsubscribe it"


def retention_reasons(config: QueueConfig, partitions: Sequence[ops.LogStatus]) -> Iterator[QueueReason]:
    """Yield them whichever subscription was asked about, because they decide the size of the whole log."""
    held = Counter[str]()
    for partition in partitions:
        held.update(partition.get("beyond_retention", {}))
    for name, messages in held.most_common():
        text = f"subscription {name!r} holds {counted(messages, 'message')} beyond retain_seconds; {_REMEDY}"
        yield QueueReason("beyond_retention", text, {"subscription": name, "messages": messages})
    for name in sorted({name for partition in partitions for name in partition.get("losing", ())}):
        text = f"subscription {name!r} is so far behind that it loses messages to "
        if config.retain_bytes:
            text += "retain_bytes" if not config.retain_seconds_us else "the log's retention"
        else:
            text += "retain_seconds, and from feature level 10 it will hold them beyond that"
        yield QueueReason("losing_messages", f"{text}; {_REMEDY}", {"subscription": name})
