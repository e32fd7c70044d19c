"""Loads the page of one subscription from its sections."""

from typing import Final

from raftq.errors import InvalidArgument, RaftqError
from raftq.gateway.ui.pages import queue_context
from raftq.gateway.ui.subscription import chosen, consumers, figures, policy, seek
from raftq.gateway.ui.subscription.section import SubscriptionSection
from raftq.gateway.ui.visit import Context, Params, Visit

SECTIONS: Final[tuple[SubscriptionSection, ...]] = (
    figures.SECTION,
    consumers.SECTION,
    policy.SECTION,
    chosen.SECTION,
    seek.SECTION,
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
