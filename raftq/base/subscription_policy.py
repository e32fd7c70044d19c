"""Resolves a subscription's policy: the delivery options that it has of its own, over those of its queue.

State machines, audits and clients all call `overrides`, so that they agree.

Rules:
1. An option that the subscription does not name follows the queue, also when that changes.
2. A pause of either holds. So `paused=False` is not stored.
3. Its own `delivery_limit` is a named one, which spares no message (`retry_defaults`, rule 4).
4. Its own `backoff` stops growing where the queue's does. With the default limit that is never later than for a
   new queue, or a poison message would take weeks to die.
5. The queue's `delivery_burst` goes with the queue's rate. A large one would undo a subscription's lower rate.
"""

import json
from collections.abc import Collection, Mapping
from typing import Any, Final

from raftq.base.queue_options import OPTIONS, SubscriptionPolicy
from raftq.base.retry_defaults import default_cap_us
from raftq.errors import InvalidArgument

POLICY_OPTIONS: Final = ("paused", "visibility_timeout", "delivery_limit", "backoff", "max_in_flight", "delivery_rate")
"""The options of a queue that a subscription can have of its own."""


def own_options(policy: SubscriptionPolicy) -> dict[str, Any]:
    """The options that the policy names, in their stored form."""
    options: dict[str, Any] = json.loads(policy.text) if policy.text else {}
    return options


def overrides(config: Mapping[str, Any], policy: SubscriptionPolicy) -> dict[str, Any]:
    """The values that replace those of the queue's stored configuration for a subscription with this policy."""
    values = own_options(policy)
    if "delivery_limit" in values:
        values["implicit_limit"] = False
    is_limit_implicit = values.get("implicit_limit", config.get("implicit_limit"))
    if "backoff_us" in values and is_limit_implicit and not config.get("max_backoff_us"):
        values["max_backoff_us"] = default_cap_us(values["backoff_us"])
    if "delivery_rate" in values:
        values["delivery_burst"] = 0
    return values


def resolved(config: Mapping[str, Any], policy: SubscriptionPolicy) -> dict[str, Any]:
    """The queue's stored configuration as it applies to a subscription with this policy."""
    return {**config, **overrides(config, policy)}


def policy_text(options: Mapping[str, Any]) -> str:
    """The canonical text of options in their stored form."""
    kept = {name: value for name, value in options.items() if value or name != "paused"}
    return json.dumps(kept, sort_keys=True, separators=(",", ":")) if kept else ""


def changed(policy: SubscriptionPolicy, given: Mapping[str, Any], inherit: Collection[str] = ()) -> SubscriptionPolicy:
    """The policy with the stored options `given`, and without those to `inherit`. Any change raises the revision."""
    dropped = {OPTIONS[name].stored_name for name in inherit}
    kept = {name: value for name, value in own_options(policy).items() if name not in dropped}
    text = policy_text({**kept, **given})
    return policy if text == policy.text else SubscriptionPolicy(policy.revision + 1, text)


def check_policy_names(given: Collection[str], inherit: Collection[str] = ()) -> None:
    """Check the names of the options to set, and of those to inherit. Raises: InvalidArgument."""
    for name in (*given, *inherit):
        if name not in POLICY_OPTIONS:
            raise InvalidArgument(f"a subscription has no option {name!r:.80}, only {', '.join(POLICY_OPTIONS)}")
        if name in given and name in inherit:
            raise InvalidArgument(f"give {name} a value or inherit it, not both")
