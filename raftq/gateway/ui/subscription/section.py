"""`SubscriptionSection`: one part of a subscription's page, with its template, its data and its forms."""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field

from raftq.base.ids import DEFAULT_SUBSCRIPTION
from raftq.gateway.ui.rendering import queue_url
from raftq.gateway.ui.visit import Context, Params, Visit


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
