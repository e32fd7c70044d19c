"""The section of a subscription's page that shows and edits the options that it has of its own, and its pause."""

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from raftq.base.queue_options import OPTIONS
from raftq.base.subscription_policy import POLICY_OPTIONS
from raftq.gateway.ui.queue_settings import SETTINGS, QueueSetting
from raftq.gateway.ui.refusals import blaming
from raftq.gateway.ui.subscription.section import SubscriptionSection, page_url, subscription_of
from raftq.gateway.ui.visit import Context, Params, Visit

_SETTINGS: Final = tuple(each for each in SETTINGS if each.name in POLICY_OPTIONS)
"""All but the pause, which has a button."""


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


async def _load(visit: Visit, params: Params, context: Context) -> Context:
    found = await visit.client.describe_queue(params["name"], subscription=context["subscription"])
    return {
        "policy_fields": [_field(each, found.policy, found.options) for each in _SETTINGS],
        "has_own_pause": bool(found.policy.get("paused")),
        "has_queue_pause": bool(found.config.get("paused")),
    }


async def _save(visit: Visit, params: Params) -> str:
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


SECTION: Final = SubscriptionSection(
    template="policy",
    load=_load,
    actions={"options": _save, "pause": _pause, "resume": _resume},
    confirmations={
        "options_saved": "The subscription's options were saved.",
        "subscription_paused": "The subscription was paused.",
        "subscription_resumed": "The subscription's own pause has ended.",
    },
)
