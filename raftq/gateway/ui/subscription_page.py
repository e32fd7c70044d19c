"""The dashboard's page of one subscription.

It consists of sections. Each has its data, its forms, and a template of its name in `templates/subscription`.

    figures    the lag and counts, and what the oldest message waits for
    consumers  the consumers, and the messages that they hold
    policy     shows and edits the options that the subscription has of its own, and its pause
    chosen     skips or redelivers one message
    seek       moves the subscription back or forth, after showing what that would do
"""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, Literal, NamedTuple

from raftq import Receipt
from raftq.base.ids import DEFAULT_SUBSCRIPTION
from raftq.base.message_outcomes import EXPLANATIONS, SUCCESSES
from raftq.base.queue_options import OPTIONS
from raftq.base.subscription_policy import POLICY_OPTIONS
from raftq.base.wire import operations as ops
from raftq.client.internal.control_requests import ControlRequests
from raftq.errors import InvalidArgument, RaftqError, UnsupportedVersion
from raftq.gateway.ui.attention import banner
from raftq.gateway.ui.forms import blaming, integer, require_count
from raftq.gateway.ui.pages import findings_of, queue_context, reasons_in
from raftq.gateway.ui.queue_settings import SETTINGS, QueueSetting
from raftq.gateway.ui.rendering import queue_url
from raftq.gateway.ui.visit import Context, Params, Visit
from raftq.jobs.calls.message_names import find_message, parse_name

_SETTINGS: Final = tuple(each for each in SETTINGS if each.name in POLICY_OPTIONS)
"""All but the pause, which has a button."""

_SEEK_COUNTS: Final = ("repeated", "skipped", "dead", "fits")


@dataclass(frozen=True, slots=True, kw_only=True)
class SubscriptionSection:
    """A part of a subscription's page."""

    template: str
    """The name of its file in `templates/subscription`, without the suffix."""
    load: Callable[[Visit, Params, Context], Awaitable[Context]] | None = None
    """Returns what the template needs beyond the `queue`, `subscription` and `stats` that it is given."""
    actions: Mapping[str, Callable[[Visit, Params], Awaitable[str]]] = field(default_factory=dict)
    """What its forms do, by their paths below that of the page. Each returns where to go next."""
    confirmations: Mapping[str, str] = field(default_factory=dict)
    """The texts that an action selects with `done=` in the URL that it returns."""


def subscription_of(params: Params) -> str:
    """The subscription that a form names."""
    return params.get("subscription", DEFAULT_SUBSCRIPTION)


def page_url(params: Params, **query: object) -> str:
    """The page of the subscription that a form names."""
    return queue_url(params["name"], "subscription", subscription=subscription_of(params), **query)


async def _load_figures(visit: Visit, params: Params, context: Context) -> Context:
    findings = await findings_of(visit, params["name"], context["subscription"])
    return {"banners": [banner(each, is_behind=context["is_behind"]) for each in reasons_in(findings)]}


_FIGURES_SECTION: Final = SubscriptionSection(template="figures", load=_load_figures)


async def _load_consumers(visit: Visit, params: Params, context: Context) -> Context:
    name, subscription = params["name"], context["subscription"]
    if not visit.user.may("receive", name, subscription):  # The list shows keys.
        return {"consumers": [], "no_consumers": "Listing the consumers needs the permission to receive."}
    try:
        consumers = await visit.client.consumers(name, subscription=subscription)
    except UnsupportedVersion as error:
        return {"consumers": [], "no_consumers": str(error)}
    return {"consumers": consumers, "no_consumers": "No consumer is connected."}


_CONSUMERS_SECTION: Final = SubscriptionSection(template="consumers", load=_load_consumers)


class _PolicyField(NamedTuple):
    """One option. An empty field follows the queue, and 0 stands for no limit or no delay."""

    setting: QueueSetting
    text: str
    shown: str
    """The value that applies."""
    of_queue: str


def _field(setting: QueueSetting, own: Mapping[str, Any], of_queue: Mapping[str, Any]) -> _PolicyField:
    name = setting.name
    inherited = setting.shown(of_queue.get(name, OPTIONS[name].default))
    if name not in own:
        return _PolicyField(setting, "", inherited, inherited)
    return _PolicyField(setting, setting.text(own[name]) or "0", setting.shown(own[name]), inherited)


async def _load_policy(visit: Visit, params: Params, context: Context) -> Context:
    found = await visit.client.describe_queue(params["name"], subscription=context["subscription"])
    return {
        "policy_fields": [_field(each, found.policy, found.options) for each in _SETTINGS],
        "has_own_pause": bool(found.policy.get("paused")),
        "has_queue_pause": bool(found.config.get("paused")),
    }


async def _save_policy(visit: Visit, params: Params) -> str:
    """Change only the edited fields, so that a form that has been open for long undoes nobody's change."""
    visit.require("manage", params["name"], subscription_of(params))
    options: dict[str, Any] = {}
    inherit = []
    for setting in _SETTINGS:
        text = params.get(setting.name)
        if text is None or text.strip() == params.get(f"was_{setting.name}"):
            continue
        if text.strip():
            with blaming(setting.name):
                options[setting.name] = setting.parse(text)
        else:
            inherit.append(setting.name)
    if not (options or inherit):
        return page_url(params, done="unchanged")
    await visit.client.update_subscription(params["name"], subscription_of(params), inherit=inherit, **options)
    return page_url(params, done="options_saved")


async def _pause(visit: Visit, params: Params) -> str:
    await visit.client.pause_queue(params["name"], subscription=subscription_of(params))
    return page_url(params, done="subscription_paused")


async def _resume(visit: Visit, params: Params) -> str:
    await visit.client.resume_queue(params["name"], subscription=subscription_of(params))
    return page_url(params, done="subscription_resumed")


_POLICY_SECTION: Final = SubscriptionSection(
    template="policy",
    load=_load_policy,
    actions={"options": _save_policy, "pause": _pause, "resume": _resume},
    confirmations={
        "options_saved": "The subscription's options were saved.",
        "subscription_paused": "The subscription was paused.",
        "subscription_resumed": "The subscription's own pause has ended.",
    },
)


async def find_chosen(visit: Visit, params: Params) -> Receipt | tuple[int, int]:
    """The message that the form names."""
    visit.require("manage", params["name"], subscription_of(params))
    with blaming("message"):
        return await find_message(visit.client, params["name"], parse_name(params.get("message", "")))


async def _change_chosen(verb: Literal["skip", "redeliver"], visit: Visit, params: Params) -> str:
    message, queue_id = await find_chosen(visit, params), await visit.queue_id(params)
    operation = ops.SKIP if verb == "skip" else ops.REDELIVER
    with blaming("message"):
        outcome = await ControlRequests(visit.client).change_message(
            operation, params["name"], subscription_of(params), message, queue_id=queue_id
        )
        if outcome not in SUCCESSES:
            raise InvalidArgument(f"cannot {verb} the message: {EXPLANATIONS[outcome]}")
    return page_url(params, done=f"message_{outcome}")


_CHOSEN_SECTION: Final = SubscriptionSection(
    template="chosen",
    actions={"skip": partial(_change_chosen, "skip"), "redeliver": partial(_change_chosen, "redeliver")},
    confirmations={
        f"message_{outcome}": f"Done: {text}." for outcome, text in EXPLANATIONS.items() if outcome in SUCCESSES
    },
)


async def _load_seek(visit: Visit, params: Params, _: Context) -> Context:
    """The counts of a preview come with the URL, so that a refresh does not count again."""
    queue = await visit.client.get_queue(params["name"])
    preview = {name: integer(params, f"seek_{name}") or 0 for name in _SEEK_COUNTS} if params.get("seek_to") else None
    return {
        "can_seek": queue.config.get("retain") == "log",
        "seek_to": params.get("seek_to", ""),
        "seek_preview": preview,
    }


async def _preview_seek(visit: Visit, params: Params) -> str:
    visit.require("manage", params["name"], subscription_of(params))
    to = params.get("to", "").strip()
    with blaming("to"):
        planned = await visit.client.seek(params["name"], subscription_of(params), to=to, dry_run=True)
    counts = {f"seek_{name}": int(getattr(planned, name)) for name in _SEEK_COUNTS}
    return page_url(params, seek_to=to, **counts) + "#seek"


async def _seek(visit: Visit, params: Params) -> str:
    visit.require("manage", params["name"], subscription_of(params))
    seek = partial(visit.client.seek, params["name"], subscription_of(params), to=params.get("to", ""))
    if "counted" in params:
        require_count(params, (await seek(dry_run=True)).skipped)
    await seek(force="force" in params)
    return page_url(params, done="sought")


_SEEK_SECTION: Final = SubscriptionSection(
    template="seek",
    load=_load_seek,
    actions={"seek/preview": _preview_seek, "seek": _seek},
    confirmations={"sought": "The subscription was moved."},
)

SECTIONS: Final[tuple[SubscriptionSection, ...]] = (
    _FIGURES_SECTION,
    _CONSUMERS_SECTION,
    _POLICY_SECTION,
    _CHOSEN_SECTION,
    _SEEK_SECTION,
)
ACTIONS: Final = {path: action for section in SECTIONS for path, action in section.actions.items()}
CONFIRMATIONS: Final = {name: text for section in SECTIONS for name, text in section.confirmations.items()}


async def load(visit: Visit, params: Params) -> Context:
    """Load every section. One that an outage keeps from loading is left out, so that the others can say why."""
    context = await queue_context(visit, params)
    queue = context["queue"]
    if not queue.subscriptions and not queue.unavailable_partitions:
        raise InvalidArgument(f"queue {queue.name!r} has no subscription")
    context["stats"] = queue.subscriptions.get(context["subscription"])
    shown = []
    for section in SECTIONS if context["stats"] else ():
        try:
            if section.load is not None:
                context |= await section.load(visit, params, context)
        except RaftqError as error:
            if not error.retriable:
                raise
        else:
            shown.append(section.template)
    return context | {"sections": shown, "lacks_sections": len(shown) < len(SECTIONS)}
