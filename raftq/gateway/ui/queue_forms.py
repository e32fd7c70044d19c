"""The dashboard's forms and actions that create, edit, pause, purge and delete queues.

SQS queues follow the rules of the gateway's SQS operations. All settings of a form reach the cluster in one request.
"""

import json
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager, nullcontext, suppress
from typing import Final

from raftq import QueueSummary
from raftq.base import levels
from raftq.base.env.ambient import wall_seconds
from raftq.base.ids import DEFAULT_SUBSCRIPTION
from raftq.base.limits import FEATURE_LEVEL
from raftq.base.retry_defaults import with_defaults
from raftq.base.wire import operations as ops
from raftq.checks.update_losses import Losses, update_losses
from raftq.client.internal.control_requests import ControlRequests
from raftq.errors import AccessDenied, InvalidArgument, QueueExists, QueueNotFound, RaftqError
from raftq.gateway.settings import ANY_QUEUE
from raftq.gateway.sqs import attributes as redrive
from raftq.gateway.sqs import queue_operations as sqs_queues
from raftq.gateway.sqs.sqs_queue import SqsQueue
from raftq.gateway.ui.forms import WrongField, blaming, integer, require_confirmation, require_count
from raftq.gateway.ui.pages import queue_context
from raftq.gateway.ui.queue_settings import (
    KEY_LIMITS,
    SHARED_LIMITS,
    SQS_DEFAULTS,
    TYPES,
    Options,
    QueueSetting,
    applicable,
    type_of,
    values_of,
)
from raftq.gateway.ui.rendering import may_create, queue_url
from raftq.gateway.ui.visit import Context, Params, Visit

WAS: Final = "was_"
"""Starts the name of the hidden field that holds a setting's text from when the form was opened."""


def _type(params: Params) -> str:
    if (kind := params.get("type", "standard")) not in TYPES:
        raise InvalidArgument(f"the type of a queue is one of {', '.join(TYPES)}")
    return kind


def _creation_form(visit: Visit, kind: str) -> tuple[list[QueueSetting], Options]:
    defaults = {each.name: each.default for each in applicable(kind)}
    if kind == "native":
        return applicable(kind), defaults | with_defaults({}, FEATURE_LEVEL)
    gateway = visit.call.settings
    defaults["encrypted"] = gateway.encrypt_by_default and gateway.has_key(ANY_QUEUE)
    limits = (*SHARED_LIMITS, *KEY_LIMITS)
    settings = [each for each in applicable(kind) if each.attribute or each.name in limits]
    return settings, defaults | SQS_DEFAULTS


def _edited(settings: Iterable[QueueSetting], params: Params, before: Options) -> Options:
    """The posted settings that differ from what the form showed at first."""
    posted = {each.name: each for each in settings if each.name in params}
    names = [
        name for name, each in posted.items() if params[name].strip() != params.get(WAS + name, each.text(before[name]))
    ]
    if "backoff" in names and params.get("max_backoff", "").strip():
        names.append("max_backoff")  # A backoff alone would reset what the form shows.
    edited = {}
    for name in filter(posted.__contains__, names):
        with blaming(name):
            edited[name] = posted[name].parse(params[name])
    return edited


def _split(visit: Visit, kind: str, edited: Options, before: Options) -> tuple[Options, Options]:
    """The SQS attributes and the native options that make these changes."""
    attributes, options = {}, dict(edited)
    for each in applicable(kind) if kind != "native" else ():
        if each.attribute and each.attribute != "RedrivePolicy" and each.name in options:
            value = options.pop(each.name)
            if value is None or value != int(value):
                unit = "bytes" if each.kind == "size" else "seconds"
                raise InvalidArgument(f"{each.name} of an SQS queue needs a value, in whole {unit}")
            attributes[each.attribute] = each.text(value) if each.kind == "flag" else str(int(value))
    if kind != "native" and edited.keys() & {"dead_letter_queue", "delivery_limit"}:
        target = options.pop("dead_letter_queue", before["dead_letter_queue"])
        limit = options.pop("delivery_limit", before["delivery_limit"])
        if bool(target) != bool(limit) and (target or "delivery_limit" in edited):
            problem = InvalidArgument("an SQS queue needs both a dead-letter queue and maximum deliveries, or neither")
            raise WrongField("delivery_limit" if target else "dead_letter_queue", problem)
        policy = {"deadLetterTargetArn": visit.call.arn(target or ""), "maxReceiveCount": limit}
        attributes["RedrivePolicy"] = json.dumps(policy) if target else ""
    return attributes, options


async def create_form(visit: Visit, params: Params) -> Context:
    if not may_create(visit.user):
        raise AccessDenied("creating a queue needs the manage permission")
    kind = _type(params)
    settings, values = _creation_form(visit, kind)
    return {"kind": kind, "types": TYPES, "settings": settings, "values": values}


async def create(visit: Visit, params: Params) -> str:
    kind, name = _type(params), params.get("queue", "").strip()
    if kind == "fifo" and name and not name.endswith(".fifo"):
        name += ".fifo"
    settings, defaults = _creation_form(visit, kind)
    edited = _edited(settings, params, defaults)
    attributes, options = _split(visit, kind, edited, defaults)
    with blaming("queue"), suppress(QueueNotFound):
        await visit.client.get_queue(name)
        raise QueueExists(f"a queue named {name!r} already exists")
    if kind == "native":
        with _blaming_target(options):
            await visit.client.create_queue(name, **options)
    else:
        attributes |= {"FifoQueue": "true"} if kind == "fifo" else {}
        with blaming("queue"):
            await sqs_queues.create_with_options(visit.call, name, attributes, options)
    return queue_url(name, done="created")


@contextmanager
def _blaming_target(options: Options) -> Iterator[None]:
    """Take a missing queue for the dead-letter queue, if the options name one."""
    try:
        yield
    except QueueNotFound as error:
        if not options.get("dead_letter_queue"):
            raise
        raise WrongField("dead_letter_queue", error) from error


def _editable(visit: Visit, queue: SqsQueue) -> list[QueueSetting]:
    can_switch = queue.is_from_gateway and not queue.is_encrypted and visit.call.settings.has_key(queue.name)
    return [
        each for each in applicable(type_of(queue)) if not each.is_fixed or (each.name == "encrypted" and can_switch)
    ]


async def edit_form(visit: Visit, params: Params) -> Context:
    visit.require("manage", params["name"])
    summary = await visit.client.get_queue(params["name"])
    settings = _editable(visit, SqsQueue(summary))
    return await queue_context(visit, params) | {"settings": settings, "values": values_of(summary)}


def _changes(visit: Visit, params: Params, summary: QueueSummary) -> tuple[Options, Options]:
    queue, before = SqsQueue(summary), values_of(summary)
    return _split(visit, type_of(queue), _edited(_editable(visit, queue), params, before), before)


async def losses_of_edit(visit: Visit, params: Params) -> Losses:
    """Validate the whole form, and say what it would destroy or make final."""
    visit.require("manage", params["name"])
    summary = await visit.client.get_queue(params["name"])
    attributes, options = _changes(visit, params, summary)
    options |= await sqs_queues.checked_options(visit.call, SqsQueue(summary), attributes)
    return await update_losses(visit.client, summary, options, wall_seconds())


async def edit(visit: Visit, params: Params) -> str:
    if "confirmed" in params:
        losses = await losses_of_edit(visit, params)
        losses.require_accepted(messages=integer(params, "counted") or 0, basis=params.get("basis", ""))
    summary = await visit.client.get_queue(params["name"])
    attributes, options = _changes(visit, params, summary)
    if attributes:
        await sqs_queues.set_with_options(visit.call, SqsQueue(summary), attributes, options)
    elif options:
        with _blaming_target(options):
            await visit.client.update_queue(summary.name, **options)
    return queue_url(summary.name, done="saved" if attributes or options else "unchanged")


async def pause(visit: Visit, params: Params) -> str:
    await visit.client.pause_queue(params["name"])
    return queue_url(params["name"], done="paused")


async def resume(visit: Visit, params: Params) -> str:
    await visit.client.resume_queue(params["name"])
    return queue_url(params["name"], done="resumed")


async def promote(visit: Visit, params: Params) -> str:
    queue = await visit.client.get_queue(params["name"])  # A pattern would promote many.
    level = (await visit.client.status())["feature_level"]
    await visit.client.cluster.promote(queue.name)
    return queue_url(queue.name, done="promoted" if levels.JUMPS.at(level or 0) else "promoted_without_jump")


async def purge_form(visit: Visit, params: Params) -> Context:
    context = await queue_context(visit, params)
    visit.require("manage", params["name"], context["subscription"])
    return context


async def delete_form(visit: Visit, params: Params) -> Context:
    visit.require("manage", params["name"])
    summary = await visit.client.get_queue(params["name"])
    context, is_log = await queue_context(visit, params), summary.config.get("retain") == "log"
    retained = context["queue"].retained_messages or 0
    dead = sum(each.dead for each in context["queue"].subscriptions.values())
    return context | {
        "is_protected": summary.config.get("protected"),
        "is_log": is_log,
        "retained": retained,
        "dead": dead,
        "count": max(context["queue"].depth, retained) + dead,
    }


async def purge(visit: Visit, params: Params) -> str:
    name, client = params["name"], visit.client
    require_confirmation(params, name)
    subscription = params.get("subscription", DEFAULT_SUBSCRIPTION)
    if "counted" in params:
        totals = (await purge_form(visit, params))["totals"]
        require_count(params, totals["depth"])
        require_count(params, totals["own_dead"] if params.get("dead") else 0, "counted_dead")
    if subscription == DEFAULT_SUBSCRIPTION:
        await visit.sqs("PurgeQueue", QueueUrl=name)
        count = visit.call.messages
    else:
        count = await client.purge_leases(name, subscription=subscription)
        count += await client.purge_queue(name, subscription=subscription)
    if params.get("dead"):
        count += await client.purge_dead(name, subscription=subscription)
    return queue_url(name, purged=count)


async def delete(visit: Visit, params: Params) -> str:
    """Delete the queue with all that its form has counted. A queue that is gone already counts as deleted."""
    name = params["name"]
    visit.require("manage", name)
    require_confirmation(params, name)
    with suppress(QueueNotFound):
        require_count(params, (await delete_form(visit, params))["count"])
        queue_id, queue = await visit.queue_id(params), await visit.client.get_queue(name)
        async with _without_dead_letter_queue(visit, queue) if queue.id == queue_id else nullcontext():
            await ControlRequests(visit.client).call(ops.DELETE_QUEUE(name=name, force=True, id=queue_id))
    return "/ui?done=deleted"


@asynccontextmanager
async def _without_dead_letter_queue(visit: Visit, queue: QueueSummary) -> AsyncIterator[None]:
    """Keep a deletion from moving the remaining messages there. If it fails, the queue gets it back."""
    detached = redrive.redrive_options("", None)
    before: Options = {name: value for name, value in queue.options.items() if name in (*detached, "implicit_limit")}
    if not (target := before.get("dead_letter_queue")) or queue.config.get("protected"):
        yield
        return
    await visit.client.update_queue(queue.name, **detached)
    try:
        yield
    except RaftqError as error:
        try:
            if (await visit.client.get_queue(queue.name)).id == queue.id:
                await visit.client.update_queue(queue.name, **before)
        except QueueNotFound:
            raise error from None
        except RaftqError:
            advice = f"If the queue remains, give it its dead-letter queue {target} and its maximum deliveries again"
            raise RaftqError(f"{error}. {advice}") from error
        raise
