"""Validates SQS queue attributes, and maps them to a raftq queue's options and labels, and back.

An attribute with a matching raftq option becomes that option; the others are stored as labels (like tags).

RedrivePolicy and RedriveAllowPolicy become the queue's dead-letter options and labels.
Terraform waits until it reads back what it wrote, so an ARN keeps the region that it was given with.

Server-side encryption uses the gateway's own keys. A KMS key id is only stored.
raftq's option `encrypted` cannot change, and must be the same for a queue and its dead-letter queue. In SQS
neither holds. So on a queue without that option, the gateway encrypts and marks each body itself
(`SqsCall.stored_body`), as native senders do. Receivers decrypt the marked ones (`raftq.client.encryption`).

A subscription can have two attributes of its own: VisibilityTimeout, and the `maxReceiveCount` of RedrivePolicy. Any
other, and the dead-letter queue, is shared by all subscriptions. A request may repeat it, but must not change it.

With FilterPolicy, an SQS client creates a filtered subscription.
Of SNS's filter policies, only lists of exact strings are supported.
"""

import json
import re
from collections.abc import Mapping
from contextlib import suppress
from copy import copy
from textwrap import wrap
from typing import Annotated, Any, Final, Literal, TypeVar

import msgspec

from raftq import QueueDescription
from raftq.base.filters import MAX_FILTER_VALUES, Exact, Filter, copy_filter, encode_filter
from raftq.base.filters.text import filter_as_json, parse_filter_json
from raftq.base.limits import SECOND
from raftq.base.queue_options import DEFAULTS
from raftq.base.reserved_names import SQS_LABEL_PREFIX
from raftq.client.internal.call_results import require_complete
from raftq.client.internal.setting_checks import MARKED_OVERHEAD_BYTES, OVERHEAD_BYTES
from raftq.errors import AccessDenied, InvalidArgument, QueueNotFound
from raftq.gateway.clients import queue_names
from raftq.gateway.sqs import permissions, sqs_queue
from raftq.gateway.sqs.call import SqsCall, fetch
from raftq.gateway.sqs.errors import SqsError, bad_attribute, invalid_value
from raftq.gateway.sqs.sqs_queue import KMS_KEY, MANAGED_SSE, MAX_MESSAGE_BYTES, SqsQueue, SqsSubscription

REDRIVE_POLICY: Final = "RedrivePolicy"
REDRIVE_ALLOW_POLICY: Final = "RedriveAllowPolicy"
DEFAULT_RECEIVE_COUNT: Final = 10
MAX_RECEIVE_COUNT: Final = 1000
_ARN_PREFIX: Final = "RedriveArnPrefix"
_ALLOW_TEXT: Final = "RedriveAllowText"
"""Both are stored only if the gateway would spell the attribute differently."""
_ALLOW_LABELS: Final = 4
"""Ten queue names need this many labels."""

KEY_REUSE: Final = "KmsDataKeyReusePeriodSeconds"
DEFAULT_KEY_REUSE: Final = "300"
SSE_NAMES: Final = (MANAGED_SSE, KMS_KEY, KEY_REUSE)

MAX_DELAY: Final = 900
MAX_VISIBILITY: Final = 43_200
MAX_WAIT: Final = 20
DEFAULT_RETENTION: Final = 4 * 86_400
_MAX_RETENTION: Final = 14 * 86_400

_RANGES: Final = {
    "DelaySeconds": (0, MAX_DELAY),
    "MaximumMessageSize": (1024, MAX_MESSAGE_BYTES),
    "MessageRetentionPeriod": (60, _MAX_RETENTION),
    "ReceiveMessageWaitTimeSeconds": (0, MAX_WAIT),
    "VisibilityTimeout": (0, MAX_VISIBILITY),
    KEY_REUSE: (60, 86_400),
}
_FLAG: Final = ("false", "true")
_FIFO_CHOICES: Final = {
    "ContentBasedDeduplication": _FLAG,
    "DeduplicationScope": ("queue", "messageGroup"),
    "FifoThroughputLimit": ("perQueue", "perMessageGroupId"),
}
"""The first choice is the default."""
_CHOICES: Final = {"FifoQueue": _FLAG, MANAGED_SSE: _FLAG, **_FIFO_CHOICES}
_LABELLED: Final = ("MaximumMessageSize", "ReceiveMessageWaitTimeSeconds", *_FIFO_CHOICES, *SSE_NAMES)
_DOCUMENTS: Final = ("Policy", REDRIVE_POLICY, REDRIVE_ALLOW_POLICY)
_UNSHOWN: Final = {"FifoQueue": "false", KEY_REUSE: DEFAULT_KEY_REUSE}
"""The defaults of attributes that `describe` may leave out. For any other, the default is ""."""
_TIMES: Final = ("CreatedTimestamp", "LastModifiedTimestamp")

COUNTS: Final = {
    "ApproximateNumberOfMessages": "ready",
    "ApproximateNumberOfMessagesNotVisible": "in_flight",
    "ApproximateNumberOfMessagesDelayed": "delayed",
}
NAMES: Final = frozenset(("All", "QueueArn", KMS_KEY, *_DOCUMENTS, *_TIMES, *COUNTS, *_RANGES, *_CHOICES))

_VISIBILITY: Final = "VisibilityTimeout"

FILTER_POLICY: Final = "FilterPolicy"
FILTER_POLICY_SCOPE: Final = "FilterPolicyScope"
FILTER_NAMES: Final = frozenset((FILTER_POLICY, FILTER_POLICY_SCOPE))
_ATTRIBUTES_SCOPE: Final = "MessageAttributes"
_WILDCARDS: Final = frozenset("*#")


class _RedrivePolicy(msgspec.Struct, rename="camel", forbid_unknown_fields=True):
    dead_letter_target_arn: str
    max_receive_count: int | None = None


class _RedriveAllowPolicy(msgspec.Struct, rename="camel", forbid_unknown_fields=True, omit_defaults=True):
    redrive_permission: Literal["allowAll", "denyAll", "byQueue"]
    source_queue_arns: Annotated[tuple[str, ...], msgspec.Meta(max_length=10)] | None = None


_Policy = TypeVar("_Policy", _RedrivePolicy, _RedriveAllowPolicy)


def _decode_redrive(name: str, text: str, kind: type[_Policy]) -> _Policy:
    try:
        return msgspec.json.decode(text, type=kind, strict=False)
    except msgspec.DecodeError as error:
        raise invalid_value(name, text, f"{error}.") from None


def normalize_redrive(name: str, text: str, *, is_new: bool) -> str:
    """Validate one of the two attributes. SQS has a default maxReceiveCount only for a new queue."""
    if not text:
        return ""
    if name == REDRIVE_ALLOW_POLICY:
        _decode_redrive(name, text, _RedriveAllowPolicy)
        return json.dumps(json.loads(text), separators=(",", ":"))
    policy = _decode_redrive(name, text, _RedrivePolicy)
    if policy.max_receive_count is None:
        if not is_new:
            reason = "Redrive policy does not contain mandatory attribute: maxReceiveCount."
            raise invalid_value(name, text, reason)
        policy.max_receive_count = DEFAULT_RECEIVE_COUNT
    if not 1 <= policy.max_receive_count <= MAX_RECEIVE_COUNT:
        reason = (
            f"Invalid value for maxReceiveCount: {policy.max_receive_count}, "
            f"valid values are from 1 to {MAX_RECEIVE_COUNT} both inclusive."
        )
        raise invalid_value(name, text, reason)
    if not policy.dead_letter_target_arn.startswith("arn:"):
        raise invalid_value(name, text, "Invalid value for deadLetterTargetArn.")
    return msgspec.json.encode(policy).decode()


def describe_redrive(call: SqsCall, queue: SqsQueue) -> dict[str, str]:
    values = {}
    if queue.dead_letter_queue:
        arn = (queue.setting(_ARN_PREFIX) or call.arn("")) + queue.dead_letter_queue
        policy = _RedrivePolicy(arn, queue.config.get("delivery_limit", DEFAULTS["delivery_limit"]))
        values[REDRIVE_POLICY] = msgspec.json.encode(policy).decode()
    if words := _stored_words(queue):
        values[REDRIVE_ALLOW_POLICY] = _given_text(call, queue, words) or _allow_text(call, words)
    return values


def _stored_words(queue: SqsQueue) -> list[str]:
    """The redrive permission followed by queue names, or nothing."""
    return " ".join(queue.settings(f"{REDRIVE_ALLOW_POLICY}:").values()).split()


def _words(call: SqsCall, text: str) -> list[str]:
    policy = _decode_redrive(REDRIVE_ALLOW_POLICY, text, _RedriveAllowPolicy)
    names = [call.name_in_arn(arn) for arn in policy.source_queue_arns or ()]
    are_names = all(re.fullmatch(r"[\w.-]{1,80}", name, re.ASCII) for name in names)
    if not are_names or bool(names) != (policy.redrive_permission == "byQueue"):
        reason = "sourceQueueArns must name queues with byQueue, and only with byQueue."
        raise invalid_value(REDRIVE_ALLOW_POLICY, text, reason)
    return [policy.redrive_permission, *names]


def _allow_text(call: SqsCall, words: list[str]) -> str:
    arns = {"sourceQueueArns": [call.arn(name) for name in words[1:]]} if words[1:] else {}
    return json.dumps({"redrivePermission": words[0], **arns}, separators=(",", ":"))


def _given_text(call: SqsCall, queue: SqsQueue, words: list[str]) -> str:
    """The policy as it was given, unless its labels have been changed since."""
    try:
        text = sqs_queue.read_document(queue, _ALLOW_TEXT)
        return text if text and _words(call, text) == words else ""
    except SqsError:
        return ""


def redrive_labels(call: SqsCall, queue: SqsQueue | None, values: Mapping[str, str]) -> dict[str, str | None]:
    """The label changes that normalized attributes stand for."""
    labels: dict[str, str | None] = {}
    if (text := values.get(REDRIVE_POLICY)) is not None:
        arn = _decode_redrive(REDRIVE_POLICY, text, _RedrivePolicy).dead_letter_target_arn if text else call.arn("")
        prefix = arn.rpartition(":")[0] + ":"
        labels[SQS_LABEL_PREFIX + _ARN_PREFIX] = None if prefix == call.arn("") else prefix
    if (text := values.get(REDRIVE_ALLOW_POLICY)) is not None:
        words = _words(call, text) if text else []
        lines = dict(enumerate(wrap(" ".join(words), 256, break_on_hyphens=False)))
        labels |= {f"{SQS_LABEL_PREFIX}{REDRIVE_ALLOW_POLICY}:{part}": lines.get(part) for part in range(_ALLOW_LABELS)}
        is_usual = not text or json.loads(text) == json.loads(_allow_text(call, words))
        labels |= sqs_queue.document_changes(queue, _ALLOW_TEXT, "" if is_usual else text)
    return labels


async def redrive_target(call: SqsCall, source: str, text: str, *, is_fifo: bool) -> SqsQueue | None:
    """The dead-letter queue that a normalized RedrivePolicy names. Raises: SqsError."""
    if not text:
        return None
    name = call.name_in_arn(_decode_redrive(REDRIVE_POLICY, text, _RedrivePolicy).dead_letter_target_arn)
    try:
        target = await fetch(call.client, name)
    except QueueNotFound:
        raise invalid_value(REDRIVE_POLICY, text, "Dead letter target does not exist.") from None
    if target.is_fifo != is_fifo:
        reason = "Dead-letter queue must be same type of queue as the source."
        raise invalid_value(REDRIVE_POLICY, text, reason)
    permission, *sources = _stored_words(target) or ["allowAll"]
    if permission != "allowAll" and source not in sources:
        raise invalid_value(REDRIVE_POLICY, text, f"The {REDRIVE_ALLOW_POLICY} of {name} does not allow {source}.")
    return target


def redrive_options(text: str, target: SqsQueue | None) -> dict[str, Any]:
    """The queue options that a normalized RedrivePolicy stands for."""
    if target is None:
        return {"dead_letter_queue": None, "delivery_limit": None}
    limit = _decode_redrive(REDRIVE_POLICY, text, _RedrivePolicy).max_receive_count
    return {"dead_letter_queue": target.name, "delivery_limit": limit}


def complete_sse(values: Mapping[str, str]) -> dict[str, str]:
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


def describe_sse(queue: SqsQueue) -> dict[str, str]:
    values = {MANAGED_SSE: queue.setting(MANAGED_SSE) or str(queue.is_encrypted).lower()}
    key, reuse = queue.setting(KMS_KEY), queue.setting(KEY_REUSE) or DEFAULT_KEY_REUSE
    if key:
        values[KMS_KEY] = key
    if key or reuse != DEFAULT_KEY_REUSE:
        values[KEY_REUSE] = reuse
    return values


def is_sse_requested(call: SqsCall, name: str, values: Mapping[str, str]) -> bool:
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


def is_sse_native(call: SqsCall, name: str, linked: SqsQueue | None, *, is_wanted: bool) -> bool:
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


def unknown(name: str) -> SqsError:
    return SqsError("InvalidAttributeName", f"Unknown Attribute {name}.")


def normalize(given: Mapping[str, str], *, is_fifo: bool, is_new: bool) -> dict[str, str]:
    """Validate attributes, and spell their values as `describe` does."""
    values = {}
    for name, text in given.items():
        if name in _RANGES:
            low, high = _RANGES[name]
            if not (re.fullmatch("[0-9]{1,10}", text) and low <= int(text) <= high):
                raise bad_attribute(name, f"Must be an integer from {low} to {high}.")
            text = str(int(text))
        elif name in _CHOICES and (is_fifo or name not in _FIFO_CHOICES):
            text = {each.lower(): each for each in _CHOICES[name]}.get(text.lower(), "")
            if not text:
                raise bad_attribute(name, f"Must be {' or '.join(_CHOICES[name])}.")
        elif name in (REDRIVE_POLICY, REDRIVE_ALLOW_POLICY):
            text = normalize_redrive(name, text, is_new=is_new)
        elif name == "Policy":
            permissions.check_syntax(text)
        elif name == KMS_KEY:
            if not re.fullmatch("[!-~]{0,256}", text):
                raise bad_attribute(name, "Must be a key id, alias or ARN of up to 256 characters.")
        else:
            raise unknown(name)
        values[name] = text
    return complete_sse(values)


def check_combination(values: Mapping[str, str]) -> None:
    per_group = values.get("FifoThroughputLimit") == "perMessageGroupId"
    if per_group and values.get("DeduplicationScope") != "messageGroup":
        raise bad_attribute("FifoThroughputLimit", "It needs the DeduplicationScope messageGroup.")


def check_scope(queue: SqsQueue, values: Mapping[str, str]) -> None:
    """Refuse a scope that would miss duplicates: a partition knows only the ids of its own message groups."""
    if queue.is_partitioned and values.get("DeduplicationScope") == "queue":
        raise bad_attribute(
            "DeduplicationScope",
            "A queue with several partitions cannot compare ids across message groups. "
            "Use messageGroup, or a queue with one partition.",
        )


def visibility_timeout(queue: SqsQueue) -> float:
    """Return the queue's visibility timeout in seconds. raftq's minimum of one millisecond stands for 0."""
    micros: int = queue.config.get("visibility_timeout_us", DEFAULTS["visibility_timeout_us"])
    return micros / SECOND if micros > 1000 else 0


def describe(call: SqsCall, queue: SqsQueue) -> dict[str, str]:
    """All attributes except the message counts."""
    config = queue.config
    values = {
        "QueueArn": call.arn(queue.name),
        "DelaySeconds": config.get("delay_us", 0) // SECOND,
        "MaximumMessageSize": queue.max_message_bytes,
        "MessageRetentionPeriod": config.get("message_ttl_us", _MAX_RETENTION * SECOND) // SECOND,
        "VisibilityTimeout": round(visibility_timeout(queue)),
        **{name: queue.number(name) for name in (*_TIMES, "ReceiveMessageWaitTimeSeconds")},
    }
    if queue.is_fifo:
        values["FifoQueue"] = "true"
        values |= {name: queue.setting(name) or each[0] for name, each in _FIFO_CHOICES.items()}
        if queue.is_partitioned and values["DeduplicationScope"] == "queue":
            del values["DeduplicationScope"]  # It would be a false promise; see `check_scope`.
    values |= describe_sse(queue) | describe_redrive(call, queue) | permissions.describe(call, queue)
    return {name: str(value) for name, value in values.items()}


def differences(call: SqsCall, queue: SqsQueue, values: Mapping[str, str]) -> list[str]:
    """The names of the normalized attributes that have another value in `queue`."""
    return differing(describe(call, queue), values)


def differing(described: dict[str, str], values: Mapping[str, str]) -> list[str]:
    """The names of the normalized attributes that have another value among the `described` ones."""
    present = _UNSHOWN | described

    def is_equal(name: str, text: str) -> bool:
        other = present.get(name, "")
        are_documents = name in _DOCUMENTS and text and other
        return bool(json.loads(text) == json.loads(other) if are_documents else text == other)

    return [name for name, text in values.items() if not is_equal(name, text)]


def labels_for(call: SqsCall, queue: SqsQueue | None, values: Mapping[str, str]) -> dict[str, str | None]:
    """The label changes that normalized attributes stand for. `queue` is None for a new one."""
    labels = {SQS_LABEL_PREFIX + name: values[name] or None for name in _LABELLED if name in values}
    if values.get(KEY_REUSE) == DEFAULT_KEY_REUSE:
        labels[SQS_LABEL_PREFIX + KEY_REUSE] = None
    if "Policy" in values:
        labels |= permissions.labels_for(queue, values["Policy"])
    return labels | redrive_labels(call, queue, values)


def options_for(values: Mapping[str, str], target: SqsQueue | None) -> dict[str, Any]:
    """The queue options that normalized attributes stand for. `target` is the RedrivePolicy's."""
    options: dict[str, Any] = {}
    if text := values.get("DelaySeconds"):
        options["delay"] = int(text)
    if text := values.get("MessageRetentionPeriod"):
        options |= {"message_ttl": int(text), "on_expiry": "discard"}
    if text := values.get("VisibilityTimeout"):
        options["visibility_timeout"] = int(text) or 0.001
    if REDRIVE_POLICY in values:
        options |= redrive_options(values[REDRIVE_POLICY], target)
    return options


def describe_own_attributes(call: SqsCall, queue: SqsQueue, description: QueueDescription) -> dict[str, str]:
    """All attributes of the described subscription, except the message counts and the filter."""
    values = describe(call, as_seen_by(queue, description))
    if description.overrides.get("delivery_limit") == 0:
        values.pop(REDRIVE_POLICY, None)
    return values


def as_seen_by(queue: SqsQueue, description: QueueDescription) -> SqsQueue:
    """The queue with the options that apply to the described subscription."""
    seen = copy(queue)
    seen.config = queue.config | description.overrides
    return seen


def subscription_options(call: SqsCall, queue: SqsQueue, values: Mapping[str, str]) -> tuple[dict[str, Any], list[str]]:
    """The subscription's options that normalized attributes stand for, and the attributes that it cannot have."""
    options: dict[str, Any] = {}
    shared = dict(values)
    if text := shared.pop(_VISIBILITY, ""):
        options |= options_for({_VISIBILITY: text}, None)
    if queue.dead_letter_queue and REDRIVE_POLICY in shared:
        policy = json.loads(shared[REDRIVE_POLICY] or "{}")
        if not policy or call.name_in_arn(policy["deadLetterTargetArn"]) == queue.dead_letter_queue:
            options["delivery_limit"] = policy.get("maxReceiveCount")
            del shared[REDRIVE_POLICY]
    return options, differences(call, queue, shared)


async def set_own_attributes(call: SqsCall, subscription: SqsSubscription, given: Mapping[str, str]) -> None:
    """Serve SetQueueAttributes for a name that selects a subscription. Raises: SqsError, QueueNotFound."""
    queue = subscription.queue
    values = normalize(given, is_fifo=queue.is_fifo, is_new=False)
    options, refused = subscription_options(call, queue, values)
    if refused:
        raise SqsError(
            "UnsupportedOperation",
            f"The name selects the subscription {subscription.name}, which has only its own {_VISIBILITY} and "
            f"maxReceiveCount. To change {refused[0]} for the whole queue, use {call.url(queue.name)}.",
        )
    await sqs_queue.require_existing(call.client, subscription)
    if options:
        await call.client.update_subscription(queue.name, subscription.name, **options)
        call.cache.clear()


def parse_filter_policy(attributes: Mapping[str, str]) -> Filter | None:
    """The filter that a request asks for. As in SNS, an empty policy is none. Raises: SqsError."""
    scope = attributes.get(FILTER_POLICY_SCOPE) or _ATTRIBUTES_SCOPE
    if scope != _ATTRIBUTES_SCOPE:
        raise bad_attribute(FILTER_POLICY_SCOPE, f"{scope!r:.80} is not supported, only {_ATTRIBUTES_SCOPE}.")
    try:
        policy = parse_filter_json(attributes.get(FILTER_POLICY) or "{}")
        wanted = {name: _strings(name, values) for name, values in policy.items()}
        _check_count(sum(map(len, wanted.values())))
        encode_filter(wanted or None)  # It checks the other limits.
    except InvalidArgument as error:
        raise bad_attribute(FILTER_POLICY, f"{error}.") from None
    return wanted or None


def _check_count(count: int) -> None:
    if count > MAX_FILTER_VALUES:
        raise bad_attribute(
            FILTER_POLICY,
            f"A policy has at most {MAX_FILTER_VALUES} values in raftq, not {count}; SNS allows 150. "
            "Split the values over several subscriptions, or filter on an attribute that groups them.",
        )


def looks_like_pattern(wanted: Filter) -> bool:
    """Whether a policy's string has `*` or `#`, which its author may take for a wildcard."""
    strings = (str(value) for values in copy_filter(wanted).values() for value in values)
    return any(_WILDCARDS.intersection(each) for each in strings)


def _strings(name: str, values: object) -> list[Exact]:
    if name == "$or":
        raise _unsupported_filter("The operator '$or'")
    if isinstance(values, dict):
        raise _unsupported_filter(f"The nested key or operator {next(iter(values), '')!r:.80}")
    strings = []
    for value in values if isinstance(values, list) else [values]:
        if isinstance(value, dict) and value:
            raise _unsupported_filter(f"The operator {next(iter(value))!r:.80}")
        if type(value) in (int, float):
            raise _unsupported_filter(f"The numeric value of {name!r:.80}")
        if not isinstance(value, str):
            raise _unsupported_filter(f"A value of {name!r:.80} that is no string")
        strings.append(Exact(value))
    return strings


def _unsupported_filter(what: str) -> SqsError:
    return bad_attribute(
        FILTER_POLICY, f'{what} is not supported. List exact strings, as in {{"region": ["eu", "us"]}}.'
    )


def describe_filter_policy(wanted: Filter | None) -> dict[str, str]:
    """The attributes of a subscription with this filter."""
    if wanted is None:
        return {}
    canonical = filter_as_json(wanted)
    policy = {name: list(map(_policy_value, values)) for name, values in canonical.items()}
    return {FILTER_POLICY: json.dumps(policy), FILTER_POLICY_SCOPE: _ATTRIBUTES_SCOPE}


def _policy_value(value: object) -> object:
    """Return a filter value as a policy shows it. A native pattern becomes an operator, to differ from a string."""
    if isinstance(value, dict):
        return value.get("exact", value)
    if isinstance(value, str) and not _WILDCARDS.isdisjoint(value.split(".")):
        return {"raftq-pattern": value}
    return value


def refuse_filter_policy_in(attributes: Mapping[str, str]) -> None:
    """Refuse a filter policy in a request that creates no subscription. Raises: SqsError."""
    if given := FILTER_NAMES & attributes.keys():
        raise SqsError(
            "InvalidAttributeName",
            f"{min(given)} can only be given to CreateQueue for a subscription, such as "
            "orders~billing. To change a filter, run `raftq queue update-subscription`.",
        )
