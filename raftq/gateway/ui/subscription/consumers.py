"""The section of a subscription's page that lists its consumers, and the messages that they hold."""

from typing import Final

from raftq.errors import UnsupportedVersion
from raftq.gateway.ui.subscription.section import SubscriptionSection
from raftq.gateway.ui.visit import Context, Params, Visit


async def _load(visit: Visit, params: Params, context: Context) -> Context:
    name, subscription = params["name"], context["subscription"]
    if not visit.user.may("receive", name, subscription):  # The list shows keys.
        return {"consumers": [], "no_consumers": "Listing the consumers needs the permission to receive."}
    try:
        consumers = await visit.client.consumers(name, subscription=subscription)
    except UnsupportedVersion as error:
        return {"consumers": [], "no_consumers": str(error)}
    return {"consumers": consumers, "no_consumers": "No consumer is connected."}


SECTION: Final = SubscriptionSection(template="consumers", load=_load)
