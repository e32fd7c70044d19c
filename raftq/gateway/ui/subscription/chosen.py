"""The section of a subscription's page that skips or redelivers one message."""

from functools import partial
from typing import Final, Literal

from raftq import Receipt
from raftq.base.message_outcomes import EXPLANATIONS, SUCCESSES
from raftq.base.wire import operations as ops
from raftq.client.internal.requests import ControlRequests
from raftq.errors import InvalidArgument
from raftq.gateway.ui.refusals import blaming
from raftq.gateway.ui.subscription.section import SubscriptionSection, page_url, subscription_of
from raftq.gateway.ui.visit import Params, Visit
from raftq.jobs.calls.names import parse_name
from raftq.jobs.calls.resolving import find_message


async def find(visit: Visit, params: Params) -> Receipt | tuple[int, int]:
    """The message that the form names."""
    visit.require("manage", params["name"], subscription_of(params))
    with blaming("message"):
        return await find_message(visit.client, params["name"], parse_name(params.get("message", "")))


async def _change(verb: Literal["skip", "redeliver"], visit: Visit, params: Params) -> str:
    message, queue_id = await find(visit, params), await visit.queue_id(params)
    operation = ops.SKIP if verb == "skip" else ops.REDELIVER
    with blaming("message"):
        outcome = await ControlRequests(visit.client).change_message(
            operation, params["name"], subscription_of(params), message, queue_id=queue_id
        )
        if outcome not in SUCCESSES:
            raise InvalidArgument(f"cannot {verb} the message: {EXPLANATIONS[outcome]}")
    return page_url(params, done=f"message_{outcome}")


SECTION: Final = SubscriptionSection(
    template="chosen",
    actions={"skip": partial(_change, "skip"), "redeliver": partial(_change, "redeliver")},
    confirmations={
        f"message_{outcome}": f"Done: {text}." for outcome, text in EXPLANATIONS.items() if outcome in SUCCESSES
    },
)
