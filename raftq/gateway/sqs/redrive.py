"""Maps the SQS attributes RedrivePolicy and RedriveAllowPolicy to a queue's dead-letter options and labels.

Terraform waits until it reads back what it wrote, so an ARN keeps the region that it was given with.
"""

import json
import re
from collections.abc import Mapping
from textwrap import wrap
from typing import Annotated, Any, Final, Literal, TypeVar

import msgspec

from raftq.base.queue_options import DEFAULTS
from raftq.base.reserved_names import SQS_LABEL_PREFIX
from raftq.errors import QueueNotFound
from raftq.gateway.sqs import documents
from raftq.gateway.sqs.call import SqsCall, fetch
from raftq.gateway.sqs.errors import SqsError, invalid_value
from raftq.gateway.sqs.sqs_queue import SqsQueue

POLICY: Final = "RedrivePolicy"
ALLOW: Final = "RedriveAllowPolicy"
DEFAULT_RECEIVE_COUNT: Final = 10
MAX_RECEIVE_COUNT: Final = 1000
_ARN_PREFIX: Final = "RedriveArnPrefix"
_ALLOW_TEXT: Final = "RedriveAllowText"
"""Both are stored only if the gateway would spell the attribute differently."""
_ALLOW_LABELS: Final = 4
"""Ten queue names need this many labels."""


class _RedrivePolicy(msgspec.Struct, rename="camel", forbid_unknown_fields=True):
    dead_letter_target_arn: str
    max_receive_count: int | None = None


class _RedriveAllowPolicy(msgspec.Struct, rename="camel", forbid_unknown_fields=True, omit_defaults=True):
    redrive_permission: Literal["allowAll", "denyAll", "byQueue"]
    source_queue_arns: Annotated[tuple[str, ...], msgspec.Meta(max_length=10)] | None = None


_Policy = TypeVar("_Policy", _RedrivePolicy, _RedriveAllowPolicy)


def _decode(name: str, text: str, kind: type[_Policy]) -> _Policy:
    try:
        return msgspec.json.decode(text, type=kind, strict=False)
    except msgspec.DecodeError as error:
        raise invalid_value(name, text, f"{error}.") from None


def normalize(name: str, text: str, *, is_new: bool) -> str:
    """Validate one of the two attributes. SQS has a default maxReceiveCount only for a new queue."""
    if not text:
        return ""
    if name == ALLOW:
        _decode(name, text, _RedriveAllowPolicy)
        return json.dumps(json.loads(text), separators=(",", ":"))
    policy = _decode(name, text, _RedrivePolicy)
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


def describe(call: SqsCall, queue: SqsQueue) -> dict[str, str]:
    values = {}
    if queue.dead_letter_queue:
        arn = (queue.setting(_ARN_PREFIX) or call.arn("")) + queue.dead_letter_queue
        policy = _RedrivePolicy(arn, queue.config.get("delivery_limit", DEFAULTS["delivery_limit"]))
        values[POLICY] = msgspec.json.encode(policy).decode()
    if words := _stored_words(queue):
        values[ALLOW] = _given_text(call, queue, words) or _allow_text(call, words)
    return values


def _stored_words(queue: SqsQueue) -> list[str]:
    """The redrive permission followed by queue names, or nothing."""
    return " ".join(queue.settings(f"{ALLOW}:").values()).split()


def _words(call: SqsCall, text: str) -> list[str]:
    policy = _decode(ALLOW, text, _RedriveAllowPolicy)
    names = [call.name_in_arn(arn) for arn in policy.source_queue_arns or ()]
    are_names = all(re.fullmatch(r"[\w.-]{1,80}", name, re.ASCII) for name in names)
    if not are_names or bool(names) != (policy.redrive_permission == "byQueue"):
        reason = "sourceQueueArns must name queues with byQueue, and only with byQueue."
        raise invalid_value(ALLOW, text, reason)
    return [policy.redrive_permission, *names]


def _allow_text(call: SqsCall, words: list[str]) -> str:
    arns = {"sourceQueueArns": [call.arn(name) for name in words[1:]]} if words[1:] else {}
    return json.dumps({"redrivePermission": words[0], **arns}, separators=(",", ":"))


def _given_text(call: SqsCall, queue: SqsQueue, words: list[str]) -> str:
    """The policy as it was given, unless its labels have been changed since."""
    try:
        text = documents.read(queue, _ALLOW_TEXT)
        return text if text and _words(call, text) == words else ""
    except SqsError:
        return ""


def labels_for(call: SqsCall, queue: SqsQueue | None, values: Mapping[str, str]) -> dict[str, str | None]:
    """The label changes that normalized attributes stand for."""
    labels: dict[str, str | None] = {}
    if (text := values.get(POLICY)) is not None:
        arn = _decode(POLICY, text, _RedrivePolicy).dead_letter_target_arn if text else call.arn("")
        prefix = arn.rpartition(":")[0] + ":"
        labels[SQS_LABEL_PREFIX + _ARN_PREFIX] = None if prefix == call.arn("") else prefix
    if (text := values.get(ALLOW)) is not None:
        words = _words(call, text) if text else []
        lines = dict(enumerate(wrap(" ".join(words), 256, break_on_hyphens=False)))
        labels |= {f"{SQS_LABEL_PREFIX}{ALLOW}:{part}": lines.get(part) for part in range(_ALLOW_LABELS)}
        is_usual = not text or json.loads(text) == json.loads(_allow_text(call, words))
        labels |= documents.changes(queue, _ALLOW_TEXT, "" if is_usual else text)
    return labels


async def target_of(call: SqsCall, source: str, text: str, *, is_fifo: bool) -> SqsQueue | None:
    """The dead-letter queue that a normalized RedrivePolicy names. Raises: SqsError."""
    if not text:
        return None
    name = call.name_in_arn(_decode(POLICY, text, _RedrivePolicy).dead_letter_target_arn)
    try:
        target = await fetch(call.client, name)
    except QueueNotFound:
        raise invalid_value(POLICY, text, "Dead letter target does not exist.") from None
    if target.is_fifo != is_fifo:
        reason = "Dead-letter queue must be same type of queue as the source."
        raise invalid_value(POLICY, text, reason)
    permission, *sources = _stored_words(target) or ["allowAll"]
    if permission != "allowAll" and source not in sources:
        raise invalid_value(POLICY, text, f"The {ALLOW} of {name} does not allow {source}.")
    return target


def options_for(text: str, target: SqsQueue | None) -> dict[str, Any]:
    """The queue options that a normalized RedrivePolicy stands for."""
    if target is None:
        return {"dead_letter_queue": None, "delivery_limit": None}
    limit = _decode(POLICY, text, _RedrivePolicy).max_receive_count
    return {"dead_letter_queue": target.name, "delivery_limit": limit}
