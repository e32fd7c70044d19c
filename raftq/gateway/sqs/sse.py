"""Implements SQS's server-side encryption attributes with the gateway's own keys. A KMS key id is only stored.

raftq's option `encrypted` cannot change, and must be the same for a queue and its dead-letter queue. In SQS
neither holds. So on a queue without that option, the gateway encrypts and marks each body itself
(`SqsCall.stored_body`), and receivers decrypt the marked ones (`raftq.client.encryption`).
"""

from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from raftq.client.internal.results import require_complete
from raftq.client.internal.settings import MARKED_OVERHEAD_BYTES, OVERHEAD_BYTES
from raftq.errors import AccessDenied, QueueNotFound
from raftq.gateway.listing import queue_names
from raftq.gateway.sqs.call import SqsCall, fetch
from raftq.gateway.sqs.errors import SqsError, bad_attribute
from raftq.gateway.sqs.sqs_queue import KMS_KEY, MANAGED_SSE, SqsQueue

KEY_REUSE: Final = "KmsDataKeyReusePeriodSeconds"
DEFAULT_KEY_REUSE: Final = "300"
NAMES: Final = (MANAGED_SSE, KMS_KEY, KEY_REUSE)


def complete(values: Mapping[str, str]) -> dict[str, str]:
    """Complete the attributes, since switching one kind of encryption on switches the other off. Raises: SqsError."""
    if values.get(KMS_KEY) and values.get(MANAGED_SSE) == "true":
        raise SqsError(
            "InvalidAttributeName",
            "You can use one type of server-side encryption (SSE) at one time. "
            "You can either enable KMS SSE or SQS SSE.",
        )
    if values.get(KMS_KEY):
        return {**values, MANAGED_SSE: "false"}
    return {**values, KMS_KEY: ""} if values.get(MANAGED_SSE) == "true" else {**values}


def describe(queue: SqsQueue) -> dict[str, str]:
    values = {MANAGED_SSE: queue.setting(MANAGED_SSE) or str(queue.is_encrypted).lower()}
    key, reuse = queue.setting(KMS_KEY), queue.setting(KEY_REUSE) or DEFAULT_KEY_REUSE
    if key:
        values[KMS_KEY] = key
    if key or reuse != DEFAULT_KEY_REUSE:
        values[KEY_REUSE] = reuse
    return values


def is_requested(call: SqsCall, name: str, values: Mapping[str, str]) -> bool:
    """Whether attributes switch encryption on. Raises: SqsError if the gateway has no key."""
    attribute = KMS_KEY if values.get(KMS_KEY) else MANAGED_SSE
    if attribute == MANAGED_SSE and values.get(MANAGED_SSE) != "true":
        return False
    if not call.settings.has_key(name):
        raise bad_attribute(attribute, "Start the gateway with --encryption-key-file.")
    return True


async def waiting_sources(call: SqsCall, name: str) -> list[SqsQueue]:
    """The queues that still name a deleted dead-letter queue. Its successor must take their messages."""
    if not call.settings.has_key(name):
        return []
    found = []
    for source in require_complete(await queue_names(call.client, dead_letter_queue=name)):
        with suppress(QueueNotFound):
            found.append(SqsQueue(await call.client.get_queue(source)))
    return found


def is_native(call: SqsCall, name: str, linked: SqsQueue | None, *, is_wanted: bool) -> bool:
    """Whether a new queue gets raftq's option `encrypted`. `linked` is its dead-letter queue or a source."""
    settings = call.settings
    if name in settings.encryption_keys:  # A client with such a key refuses to send plain text.
        return True
    if linked is not None and not (linked.is_encrypted and settings.has_key(name)):
        return False
    return linked is not None or (is_wanted and settings.encrypt_by_default)


def stored_size(size: int, *, is_encrypted: bool, is_marked: bool) -> int:
    """The `max_message_bytes` that a queue needs for a MaximumMessageSize."""
    overhead = OVERHEAD_BYTES if is_encrypted else MARKED_OVERHEAD_BYTES * is_marked
    return size + overhead


async def prepare_targets(call: SqsCall, name: str | None, size: int, *, is_marked: bool) -> None:
    """Let the chain of dead-letter queues that starts at `name` take a source's messages.

    Args:
        call: The request.
        name: The first dead-letter queue, if there is one.
        size: The source's `max_message_bytes`.
        is_marked: Whether the source may hold marked bodies.
    """
    chain: dict[str, SqsQueue] = {}
    while name and name not in chain:
        try:
            target = chain[name] = await fetch(call.client, name)
        except QueueNotFound, AccessDenied:
            break
        if is_marked:
            require_sqs_queue(target)
        name = target.dead_letter_queue
    # Other limits are their owners' choice, and the cluster refuses those that are too low.
    for target in reversed(chain.values()):
        if 0 < size - target.stored_bytes <= MARKED_OVERHEAD_BYTES and target.is_from_gateway:
            await call.client.update_queue(target.name, max_message_bytes=size)


def require_sqs_queue(queue: SqsQueue) -> None:
    """Refuse a queue that no gateway created: native consumers would not decrypt its marked bodies."""
    if not queue.is_from_gateway:
        raise bad_attribute(
            MANAGED_SSE,
            f"The queue {queue.name} was created by a native client without encrypted=True, so it "
            "cannot hold encrypted messages.",
        )
