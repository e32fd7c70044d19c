"""The top of a subscription's page: its lag and counts, and what its oldest message waits for."""

from typing import Final

from raftq.gateway.ui.banners import banner
from raftq.gateway.ui.pages import findings_of, reasons_in
from raftq.gateway.ui.subscription.section import SubscriptionSection
from raftq.gateway.ui.visit import Context, Params, Visit


async def _load(visit: Visit, params: Params, context: Context) -> Context:
    findings = await findings_of(visit, params["name"], context["subscription"])
    return {"banners": [banner(each, is_behind=context["is_behind"]) for each in reasons_in(findings)]}


SECTION: Final = SubscriptionSection(template="figures", load=_load)
