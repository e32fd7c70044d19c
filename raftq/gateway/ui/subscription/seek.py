"""The section of a subscription's page that moves it back or forth, after showing what that would do."""

from functools import partial
from typing import Final

from raftq.gateway.ui.forms import integer, require_count
from raftq.gateway.ui.refusals import blaming
from raftq.gateway.ui.subscription.section import SubscriptionSection, page_url, subscription_of
from raftq.gateway.ui.visit import Context, Params, Visit

_COUNTS: Final = ("repeated", "skipped", "dead", "fits")


async def _load(visit: Visit, params: Params, _: Context) -> Context:
    """The counts of a preview come with the URL, so that a refresh does not count again."""
    queue = await visit.client.get_queue(params["name"])
    preview = {name: integer(params, f"seek_{name}") or 0 for name in _COUNTS} if params.get("seek_to") else None
    return {
        "can_seek": queue.config.get("retain") == "log",
        "seek_to": params.get("seek_to", ""),
        "seek_preview": preview,
    }


async def _preview(visit: Visit, params: Params) -> str:
    visit.require("manage", params["name"], subscription_of(params))
    to = params.get("to", "").strip()
    with blaming("to"):
        planned = await visit.client.seek(params["name"], subscription_of(params), to=to, dry_run=True)
    counts = {f"seek_{name}": int(getattr(planned, name)) for name in _COUNTS}
    return page_url(params, seek_to=to, **counts) + "#seek"


async def _seek(visit: Visit, params: Params) -> str:
    visit.require("manage", params["name"], subscription_of(params))
    seek = partial(visit.client.seek, params["name"], subscription_of(params), to=params.get("to", ""))
    if "counted" in params:
        require_count(params, (await seek(dry_run=True)).skipped)
    await seek(force="force" in params)
    return page_url(params, done="sought")


SECTION: Final = SubscriptionSection(
    template="seek",
    load=_load,
    actions={"seek/preview": _preview, "seek": _seek},
    confirmations={"sought": "The subscription was moved."},
)
