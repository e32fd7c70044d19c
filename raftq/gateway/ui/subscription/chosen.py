"""The section of a subscription's page that skips or redelivers one message."""

from functools import partial
from typing import Final, Literal

from raftq.base.message_outcomes import EXPLANATIONS, SUCCESSES
from raftq.errors import InvalidArgument
from raftq.gateway.ui.forms import integer
from raftq.gateway.ui.subscription.section import SubscriptionSection, page_url, subscription_of
from raftq.gateway.ui.visit import Context, Params, Visit
from raftq.jobs.calls.names import NamedPosition, parse_name
from raftq.jobs.calls.resolving import find_message


async def _load(visit: Visit, params: Params, _: Context) -> Context:
    return {"queue_id": (await visit.call.queue(params["name"])).id}


async def _change(verb: Literal["skip", "redeliver"], visit: Visit, params: Params) -> str:
    name = params["name"]
    subscription = subscription_of(params)
    visit.require("manage", name, subscription)
    named = parse_name(params.get("message", ""))
    if isinstance(named, NamedPosition) and named.partition is None:
        raise InvalidArgument(f"an offset needs its partition, as in 0/{named.offset}")
    await visit.require_same_queue(name, integer(params, "queue_id"))
    message = await find_message(visit.client, name, named)
    method = visit.client.skip if verb == "skip" else visit.client.redeliver
    [outcome] = (await method(name, [message], subscription=subscription)).outcomes
    if outcome not in SUCCESSES:
        raise InvalidArgument(f"cannot {verb} the message: {EXPLANATIONS[outcome]}")
    return page_url(params, done=f"message_{outcome}")


SECTION: Final = SubscriptionSection(
    template="chosen",
    load=_load,
    actions={"skip": partial(_change, "skip"), "redeliver": partial(_change, "redeliver")},
    confirmations={
        f"message_{outcome}": f"Done: {text}." for outcome, text in EXPLANATIONS.items() if outcome in SUCCESSES
    },
)
