"""The SQS operations that create, configure, list, tag, purge and delete queues.

A name like `orders~billing` selects a subscription of the queue `orders`; see `sqs_queue.py`.
"""

import re
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

import msgspec

from raftq import AsyncClient
from raftq.base.filters import Filter, encode_filter
from raftq.base.ids import DEFAULT_SUBSCRIPTION
from raftq.base.observability.logs import logger
from raftq.base.reserved_names import SQS_CREATED_LABEL, SQS_LABEL_PREFIX, OwnLabels, check_user_labels, user_labels
from raftq.base.security.permissions import User, names_subscription
from raftq.base.text.shell_commands import raftq_command
from raftq.client.internal.call_results import require_complete
from raftq.client.internal.control_requests import ControlRequests
from raftq.errors import InvalidArgument, QueueExists, QueueNotEmpty, QueueNotFound
from raftq.gateway.clients import queue_names
from raftq.gateway.sqs import attributes, permissions, send_operations, sqs_message, sqs_queue
from raftq.gateway.sqs import attributes as filter_policy
from raftq.gateway.sqs.call import Json, QueueRequest, RequestShape, SqsCall
from raftq.gateway.sqs.errors import SqsError, bad_attribute, check_range, invalid, missing
from raftq.gateway.sqs.sqs_queue import MANAGED_SSE, MAX_MESSAGE_BYTES, SqsQueue

MAX_TAGS: Final = 50
MAX_LABELS: Final = 64
"""The cluster's limit. Checking it here keeps a refused change from being applied in part."""
MAX_RESULTS: Final = 1000
DEDUPLICATION_SECONDS: Final = 300
_NAME: Final = re.compile(r"[A-Za-z0-9_-]{1,80}|[A-Za-z0-9_-]{1,75}\.fifo")
_BAD_NAME: Final = "Can only include alphanumeric characters, hyphens, or underscores. 1 to 80 in length"
_MODIFIED: Final = SQS_LABEL_PREFIX + "LastModifiedTimestamp"
_log = logger("raftq.gateway")


class _CreateQueueRequest(RequestShape):
    queue_name: str
    attributes: dict[str, str] = msgspec.field(default_factory=dict)
    tags: dict[str, str] = msgspec.field(default_factory=dict, name="tags")


async def create_queue(call: SqsCall, request: _CreateQueueRequest) -> Json:
    return await _declare(call, request, {})


async def create_with_options(call: SqsCall, name: str, given: dict[str, str], options: Mapping[str, Any]) -> None:
    """Do as CreateQueue does, and in the same step give the queue options for which SQS has no attribute."""
    await _declare(call, _CreateQueueRequest(name, given), options)


async def _declare(call: SqsCall, request: _CreateQueueRequest, further: Mapping[str, Any]) -> Json:
    name = request.queue_name
    if sqs_queue.SEPARATOR in name:
        return await _subscribe(call, request)
    filter_policy.refuse_filter_policy_in(request.attributes)
    if not _NAME.fullmatch(name):
        raise invalid(_BAD_NAME)
    is_fifo = name.endswith(".fifo")
    if is_fifo != (request.attributes.get("FifoQueue", "").lower() == "true"):
        raise invalid(f"{_BAD_NAME}. A FIFO queue needs both the attribute FifoQueue and a name ending in .fifo.")
    values = attributes.normalize(request.attributes, is_fifo=is_fifo, is_new=True)
    attributes.check_combination(values)
    _check_tags(request.tags)
    # Validate the SQS policy, and translate it into raftq grants.
    grants = await permissions.admit(call, name, values.get("Policy", ""))
    is_new = False
    try:
        queue = await call.queue(name)
    except QueueNotFound:
        is_new = True
        with suppress(QueueExists):
            await _create(call, request, values, further, is_fifo=is_fifo)
        queue = await call.queue(name)
    # Wait until no gateway caches a deleted queue of this name, with its DeduplicationScope.
    await send_operations.outlast_predecessor(queue)
    _require_same_attributes(call, queue, values)
    if is_fifo != queue.is_fifo:
        raise _exists_with_other("FifoQueue")
    if grants and not is_new:
        await permissions.revoke_except(call, queue, grants)
    await permissions.grant(call, name, grants)
    return {"QueueUrl": call.url(name)}


def _exists_with_other(attribute: str) -> SqsError:
    return SqsError(
        "QueueNameExists", "A queue already exists with the same name and a different value for attribute " + attribute
    )


def _require_same_attributes(call: SqsCall, queue: SqsQueue, values: dict[str, str]) -> None:
    if differing := attributes.differences(call, queue, values):
        raise _exists_with_other(differing[0])


async def _subscribe(call: SqsCall, request: _CreateQueueRequest) -> Json:
    """Create a subscription. An attribute or tag that repeats its queue's is not its own, and follows the queue."""
    sqs_name = request.queue_name
    names = sqs_queue.split_name(sqs_name)
    if not all(map(sqs_queue.is_valid_name, names)):
        raise invalid("A subscription's name is like orders~billing, or orders~billing.fifo.")
    subscription = await call.subscription(sqs_name)
    queue = subscription.queue
    wanted = filter_policy.parse_filter_policy(request.attributes)
    shared = {key: text for key, text in request.attributes.items() if key not in filter_policy.FILTER_NAMES}
    values = attributes.normalize(shared, is_fifo=queue.is_fifo, is_new=True)
    own = {key: values[key] for key in attributes.differences(call, queue, values)}
    options, refused = filter_policy.subscription_options(call, queue, own)
    if refused:
        raise _exists_with_other(refused[0])
    if options:
        await _require_same_options(call, subscription, own)
    if not request.tags.items() <= _tags(queue).items():
        raise invalid(f"A subscription has no tags of its own; tag the queue {queue.name}.")
    if wanted is None and filter_policy.FILTER_POLICY in request.attributes:
        await _require_same_filter(call, names, wanted)
    try:
        await call.client.subscribe(queue.name, subscription.name, filter=wanted, **options)
    except InvalidArgument:
        if wanted is not None:  # Only the cluster knows the former filters, which it accepts.
            await _require_same_filter(call, names, wanted)
        raise
    if wanted is not None and filter_policy.looks_like_pattern(wanted):
        call.warning = (
            "A FilterPolicy has no wildcards, so * and # match only themselves. "
            "For a pattern, use `raftq queue subscribe --filter`."
        )
        _log.warning("* and # in a FilterPolicy match only themselves", queue=sqs_name)
    return {"QueueUrl": call.url(sqs_name)}


async def _require_same_options(call: SqsCall, subscription: sqs_queue.SqsSubscription, own: dict[str, str]) -> None:
    """Raise the error that SQS clients expect if the subscription exists with other attributes of its own."""
    with suppress(QueueNotFound):
        description = await sqs_queue.describe_subscription(call.client, subscription)
        present = filter_policy.describe_own_attributes(call, subscription.queue, description)
        if differing := attributes.differing(present, own):
            raise _exists_with_other(differing[0])


async def _require_same_filter(call: SqsCall, names: sqs_queue.SubscriptionNames, wanted: Filter | None) -> None:
    """Raise the error that SQS clients expect if the subscription exists with another filter."""
    found = await call.client.describe_queue(names.queue)
    existing = found.filters.get(names.subscription)
    if names.subscription in found.subscriptions and encode_filter(existing) != encode_filter(wanted):
        raise _exists_with_other(filter_policy.FILTER_POLICY)


async def _create(
    call: SqsCall, request: _CreateQueueRequest, values: dict[str, str], further: Mapping[str, Any], *, is_fifo: bool
) -> None:
    name, settings = request.queue_name, call.settings
    defaults = {"MessageRetentionPeriod": str(attributes.DEFAULT_RETENTION), filter_policy.REDRIVE_POLICY: ""}
    if settings.encrypt_by_default and settings.has_key(name):
        defaults[MANAGED_SSE] = "true"
    values = defaults | values
    labels = {key: text for key, text in attributes.labels_for(call, None, values).items() if text}
    labels |= dict.fromkeys((SQS_CREATED_LABEL, _MODIFIED), str(int(time.time())))
    target = await filter_policy.redrive_target(call, name, values[filter_policy.REDRIVE_POLICY], is_fifo=is_fifo)
    options = attributes.options_for(values, target)
    if is_fifo:
        options |= {"ordering": "key", "dedup_window": DEDUPLICATION_SECONDS}
    is_wanted = filter_policy.is_sse_requested(call, name, values)
    # `sse` is server-side encryption. The sources name this queue as their dead-letter queue already.
    sources = await filter_policy.waiting_sources(call, name)
    linked = target or next(iter(sources), None)
    is_encrypted = filter_policy.is_sse_native(call, name, linked, is_wanted=is_wanted)
    is_marked = is_wanted and not is_encrypted  # The gateway then encrypts and marks each body.
    if is_encrypted:
        options["encrypted"] = True
    size = filter_policy.stored_size(MAX_MESSAGE_BYTES, is_encrypted=is_encrypted, is_marked=is_marked)
    size = max([size, *(each.stored_bytes for each in sources)])
    if size > MAX_MESSAGE_BYTES:
        options["max_message_bytes"] = size
        await filter_policy.prepare_targets(call, options["dead_letter_queue"], size, is_marked=is_marked)
    options["labels"] = OwnLabels(labels | request.tags)
    await call.client.create_queue(name, semantics="sqs", **options, **further)
    call.cache.clear()


class _GetQueueUrlRequest(RequestShape):
    queue_name: str
    owner: str | None = msgspec.field(default=None, name="QueueOwnerAWSAccountId")


async def get_queue_url(call: SqsCall, request: _GetQueueUrlRequest) -> Json:
    if request.owner not in (None, call.settings.account) or "/" in request.queue_name:
        raise QueueNotFound
    subscription = await call.subscription(request.queue_name)
    await sqs_queue.require_existing(call.client, subscription)
    return {"QueueUrl": call.url(request.queue_name)}


async def delete_queue(call: SqsCall, request: QueueRequest) -> None:
    subscription = await call.subscription(request.queue_url)
    queue = subscription.queue
    if subscription.is_selected:  # The name spells out a subscription.
        await sqs_queue.require_existing(call.client, subscription)
        await call.client.unsubscribe(queue.name, subscription.name, force=True)
        return
    if queue.config.get("retain") == "log":
        await _delete_log(call, queue.name)
        return
    await _check_other_subscriptions(call, queue.name)
    if queue.dead_letter_queue and not queue.config.get("protected"):
        # Otherwise raftq would move the remaining messages there. The delivery limit goes too: if the deletion
        # fails, that limit alone would make dead letters which no SQS client can see.
        await call.client.update_queue(queue.name, **filter_policy.redrive_options("", None))
    await call.client.delete_queue(queue.name, force=True)
    call.cache.clear()


async def _check_other_subscriptions(call: SqsCall, name: str) -> None:
    """Refuse to delete a queue with the messages of named subscriptions, which the queue's own counts do not show."""
    if call.user and not (await call.client.whoami()).may("manage", name):
        return  # The cluster denies the deletion, and records that in the audit trail.
    for other, counts in (await call.client.describe_queue(name)).subscriptions.items():
        if other != DEFAULT_SUBSCRIPTION and (counts.depth or counts.dead):
            raise invalid(f"The subscription {name}~{other} has messages. Delete or purge it first.")


async def _delete_log(call: SqsCall, name: str) -> None:
    """Delete a log only if it is empty. An SQS client sees none of the messages that it retains for readers."""
    try:
        await call.client.delete_queue(name)
    except QueueNotEmpty:
        command = raftq_command("queue delete", name, options=["--force"])
        raise invalid(f"The queue is a log that retains messages. To lose them, run `{command}`.") from None
    call.cache.clear()


async def purge_queue(call: SqsCall, request: QueueRequest) -> None:
    subscription = await call.subscription(request.queue_url)
    await sqs_queue.require_existing(call.client, subscription)
    # The second pass catches leases that timed out between the first two steps.
    for purge in (call.client.purge_queue, call.client.purge_leases, call.client.purge_queue):
        call.messages += await purge(subscription.queue.name, subscription=subscription.name)
    if await _purges_dead_letters(call, subscription):
        call.messages += await call.client.purge_dead(subscription.queue.name, subscription=subscription.name)


async def _purges_dead_letters(call: SqsCall, subscription: sqs_queue.SqsSubscription) -> bool:
    """Whether a purge includes the dead letters, for which SQS has no action of its own.

    It does for a `manage` grant that names the subscription. Programs with other grants rely on a
    purge that keeps them. Messages that wait to be forwarded to a dead-letter queue always stay.
    """
    queue = subscription.queue
    if not call.user or not subscription.is_selected or queue.dead_letter_queue:
        return False
    user = await call.client.whoami()
    grants = tuple(each for each in user.grants if names_subscription(each.queues))
    return User(user.name, grants).may("manage", queue.name, subscription.name)


class _GetAttributesRequest(QueueRequest):
    attribute_names: tuple[str, ...] = ()


async def get_queue_attributes(call: SqsCall, request: _GetAttributesRequest) -> Json:
    subscription = await call.subscription(request.queue_url)
    names = frozenset(request.attribute_names)
    known = attributes.NAMES | filter_policy.FILTER_NAMES
    if names - known:
        raise attributes.unknown(min(names - known))
    names = known if "All" in names else names
    values = attributes.describe(call, subscription.queue)
    if "Policy" in names and "Policy" in values:
        permissions.warn_if_open(call)
    if subscription.is_selected or names & attributes.COUNTS.keys():
        description = await sqs_queue.describe_subscription(call.client, subscription)
        if subscription.is_selected:
            values = filter_policy.describe_own_attributes(call, subscription.queue, description)
        counts = description.counts
        values |= {name: str(getattr(counts, field)) for name, field in attributes.COUNTS.items()}
        values |= filter_policy.describe_filter_policy(description.filter)
    return _unless_empty("Attributes", {key: text for key, text in values.items() if key in names})


class _SetAttributesRequest(QueueRequest):
    attributes: dict[str, str]


async def set_queue_attributes(call: SqsCall, request: _SetAttributesRequest) -> None:
    filter_policy.refuse_filter_policy_in(request.attributes)
    subscription = await call.subscription(request.queue_url)
    if subscription.is_selected:
        await filter_policy.set_own_attributes(call, subscription, request.attributes)
        return
    queue = subscription.queue
    values = attributes.normalize(request.attributes, is_fifo=queue.is_fifo, is_new=False)
    if values.get("FifoQueue") == "true" and not queue.is_fifo:
        raise attributes.unknown("FifoQueue")
    if values.get("FifoQueue") == "false" and queue.is_fifo:
        raise bad_attribute("FifoQueue", "Modifying queue type is not supported.")
    attributes.check_combination(attributes.describe(call, queue) | values)
    attributes.check_scope(queue, values)
    labels = attributes.labels_for(call, queue, values) | {_MODIFIED: str(int(time.time()))}
    kept = {key for key, text in (dict.fromkeys(queue.labels, "set") | labels).items() if text}
    if len(kept) > MAX_LABELS:
        raise invalid(f"The queue's tags and attributes need more than {MAX_LABELS} labels.")
    grants = await permissions.admit(call, queue.name, values.get("Policy", ""))
    options = await _changed_options(call, queue, values)
    if "Policy" in values:
        await permissions.revoke_except(call, queue, grants)
    if options:
        await call.client.update_queue(queue.name, **options)
    # That label records a change of the DeduplicationScope.
    has_room = max(len({*each, send_operations.CHANGED_LABEL}) for each in (kept, queue.labels)) <= MAX_LABELS
    await send_operations.set_scoped_labels(call, queue, labels, has_room=has_room)
    await permissions.grant(call, queue.name, grants)


async def set_with_options(call: SqsCall, queue: SqsQueue, given: dict[str, str], options: Mapping[str, Any]) -> None:
    """Change attributes, and options for which SQS has none, all or nothing. Not for a Policy or DeduplicationScope."""
    values = attributes.normalize(given, is_fifo=queue.is_fifo, is_new=False)
    labels = attributes.labels_for(call, queue, values) | {_MODIFIED: str(int(time.time()))}
    changed = await _changed_options(call, queue, values)
    assert isinstance(call.client, AsyncClient), "a federation changes options and labels in several steps"
    await ControlRequests(call.client).update_with_labels(queue.name, {**changed, **options}, labels)


async def checked_options(call: SqsCall, queue: SqsQueue, given: dict[str, str]) -> dict[str, Any]:
    """Validate attributes, and return the options that they stand for. It changes nothing."""
    values = attributes.normalize(given, is_fifo=queue.is_fifo, is_new=False)
    target = await filter_policy.redrive_target(
        call, queue.name, values.get(filter_policy.REDRIVE_POLICY, ""), is_fifo=queue.is_fifo
    )
    return attributes.options_for(values, target)


async def _changed_options(call: SqsCall, queue: SqsQueue, values: dict[str, str]) -> dict[str, Any]:
    """Return the queue options that the attributes change, and prepare its dead-letter queues for them."""
    policy = values.get(filter_policy.REDRIVE_POLICY, "")
    target = await filter_policy.redrive_target(call, queue.name, policy, is_fifo=queue.is_fifo)
    options = attributes.options_for(values, target)
    if values.get("ContentBasedDeduplication") == "true" and not queue.deduplicates:
        options["dedup_window"] = DEDUPLICATION_SECONDS
    is_switched_on = not queue.is_encrypted and filter_policy.is_sse_requested(call, queue.name, values)
    if is_switched_on:
        filter_policy.require_sqs_queue(queue)
    is_marked = is_switched_on or queue.is_marked
    wanted = int(values.get("MaximumMessageSize") or queue.max_message_bytes)
    size = filter_policy.stored_size(wanted, is_encrypted=queue.is_encrypted, is_marked=is_marked)
    if size > queue.stored_bytes:
        options["max_message_bytes"] = size
    if target or is_switched_on or size > queue.stored_bytes:
        name = options.get("dead_letter_queue", queue.dead_letter_queue)
        await filter_policy.prepare_targets(call, name, max(size, queue.stored_bytes), is_marked=is_marked)
    return options


class _PagedRequest(RequestShape, kw_only=True):
    next_token: str = ""
    max_results: int | None = None


class _ListQueuesRequest(_PagedRequest):
    queue_name_prefix: str = ""


class _ListSourcesRequest(_PagedRequest):
    queue_url: str


async def _page(
    call: SqsCall, request: _PagedRequest, *, prefix: str = "", target: str | None = None
) -> tuple[list[str], Json]:
    """A page's URLs and its token, which is the last name in hexadecimal."""
    check_range("MaxResults", request.max_results, 1, MAX_RESULTS)
    try:
        after = bytes.fromhex(request.next_token).decode()
    except ValueError:
        raise invalid("Invalid NextToken value.") from None
    size = request.max_results or MAX_RESULTS
    rest = await queue_names(call.client, prefix=prefix, after=after, limit=size + 1, dead_letter_queue=target)
    page = require_complete(rest)[:size]
    token = page[-1].encode().hex() if len(rest) > len(page) else ""
    return [call.url(name) for name in page], _unless_empty("NextToken", token)


async def list_queues(call: SqsCall, request: _ListQueuesRequest) -> Json:
    urls, token = await _page(call, request, prefix=request.queue_name_prefix)
    return _unless_empty("QueueUrls", urls) | token


async def list_dead_letter_source_queues(call: SqsCall, request: _ListSourcesRequest) -> Json:
    urls, token = await _page(call, request, target=(await call.queue(request.queue_url)).name)
    return {"queueUrls": urls, **token}


class _TagQueueRequest(QueueRequest):
    tags: dict[str, str]


class _UntagQueueRequest(QueueRequest):
    tag_keys: list[str]


def _tags(queue: SqsQueue) -> dict[str, str]:
    return user_labels(queue.labels)


def _check_tags(tags: Mapping[str, str]) -> None:
    if len(tags) > MAX_TAGS:
        raise invalid(f"A queue has at most {MAX_TAGS} tags.")
    for key, text in tags.items():
        if sqs_message.escape_invalid(key + text) != key + text:
            raise invalid("A tag has an invalid character.")
        if not 1 <= len(key) <= 128 or len(text) > 256 or key.lower().startswith(SQS_LABEL_PREFIX):
            raise invalid(
                f"A tag's key has 1 to 128 characters and does not start with {SQS_LABEL_PREFIX!r}; "
                "its value has at most 256."
            )
    check_user_labels(tags)


async def list_queue_tags(call: SqsCall, request: QueueRequest) -> Json:
    return _unless_empty("Tags", _tags(await call.queue(request.queue_url)))


async def tag_queue(call: SqsCall, request: _TagQueueRequest) -> None:
    queue = await call.queue(request.queue_url)
    if not request.tags:
        raise missing("Tags")
    _check_tags(dict.fromkeys(map(sqs_message.escape_invalid, _tags(queue)), "") | request.tags)
    await call.client.update_labels(queue.name, {**request.tags})


async def untag_queue(call: SqsCall, request: _UntagQueueRequest) -> None:
    queue = await call.queue(request.queue_url)
    if not request.tag_keys:
        raise missing("TagKeys")
    _check_tags(dict.fromkeys(request.tag_keys, ""))
    await call.client.update_labels(queue.name, dict.fromkeys(request.tag_keys))


def _unless_empty(key: str, value: Any) -> Json:
    return {key: value} if value else {}


OPERATIONS: Final = (
    create_queue,
    delete_queue,
    get_queue_attributes,
    get_queue_url,
    list_dead_letter_source_queues,
    list_queue_tags,
    list_queues,
    purge_queue,
    set_queue_attributes,
    tag_queue,
    untag_queue,
)
