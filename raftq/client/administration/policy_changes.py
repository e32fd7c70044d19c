"""Changes a subscription's filter and own options for `update_subscription`, and converts those options."""

from collections.abc import Iterable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, cast

from raftq.base import levels
from raftq.base.filters import Filter
from raftq.base.partial_effects import after_effect
from raftq.base.queue_options import OPTIONS, SubscriptionPolicy
from raftq.base.subscription_policy import POLICY_OPTIONS, check_policy_names, own_options
from raftq.base.wire import operations as ops
from raftq.base.wire.control import check_queue_name, check_subscription
from raftq.client.administration.filter_changes import update_filter
from raftq.client.administration.older_clusters import call_needing
from raftq.client.options import SubscriptionOptions, public_options, read_queue_options
from raftq.client.results import SubscriptionUpdate
from raftq.client.transport.routing import Router
from raftq.errors import Busy, InvalidArgument


def public_policy(policy: SubscriptionPolicy) -> SubscriptionOptions:
    """Convert a policy to arguments of `subscribe`, with None for no limit."""
    stored = own_options(policy)
    public: Mapping[str, Any] = public_options(cast("ops.StoredConfig", stored))
    named = [name for name in POLICY_OPTIONS if OPTIONS[name].stored_name in stored]
    return cast("SubscriptionOptions", {name: public[name] or None for name in named})


def policies_in(described: ops.Described) -> dict[str, SubscriptionPolicy]:
    """The policies of those subscriptions of a description that have options of their own."""
    policies = {name: SubscriptionPolicy(*row) for name, row in described.get("policies", {}).items()}
    return {name: policy for name, policy in policies.items() if policy.text}


async def call_with_policy(router: Router, request: ops.Call[ops.Reply], seconds: float) -> ops.Reply:
    """Run a request that has a subscription's options, which the last release does not know. Raises: RaftqError."""
    return await call_needing(levels.SUBSCRIPTION_POLICIES, router, request, seconds)


async def update_subscription(
    router: Router,
    seconds: float,
    queue: str,
    subscription: str,
    *,
    filter: Filter | None,  # noqa: A002
    options: Mapping[str, object],
    inherit: Iterable[str],
    dry_run: bool,
) -> SubscriptionUpdate:
    """Change the filter and then the options. Both are checked before either changes. Raises: RaftqError."""
    check_queue_name(queue)
    check_subscription(subscription)
    inherited = inherited_names(inherit)
    check_policy_names(options, inherited)
    if not (options or inherited):
        if filter is None:
            raise InvalidArgument("give an option, inherit or a filter; a filter can be replaced, but not removed")
        return await update_filter(router, seconds, queue, subscription, filter, dry_run=dry_run)
    request = partial(
        ops.UPDATE_POLICY,
        name=queue,
        subscription=subscription,
        options=read_queue_options(options),
        inherit=",".join(inherited),
    )
    deadline = router.deadline(seconds)
    # The result comes from this read, because a request that is sent again would find its own change.
    found = await call_with_policy(router, request(dry_run=True), seconds)
    update = SubscriptionUpdate(filter=None, previous_filter=None, changed=False)
    if filter is not None:
        update = await update_filter(router, seconds, queue, subscription, filter, dry_run=dry_run)
    while not (dry_run or found["is_done"]):
        revision, _ = found["previous"]
        with after_effect(has_effect=deadline.unknown or update.changed):
            reply = await call_with_policy(router, request(revision=revision), deadline.left())
        if reply["is_done"]:
            break
        found = reply
        await deadline.after(Busy(f"others keep changing subscription {subscription!r}", outcome="unknown"))
    previous = SubscriptionPolicy(*found["previous"])
    policy = SubscriptionPolicy(*found["policy"])
    return replace(
        update,
        changed=update.changed or policy != previous,
        policy=public_policy(policy),
        previous_policy=public_policy(previous),
    )


def inherited_names(inherit: Iterable[str]) -> list[str]:
    """Read the argument `inherit`. Raises: InvalidArgument."""
    if isinstance(inherit, (str, bytes)) or not isinstance(inherit, Iterable):
        raise InvalidArgument(f"inherit must be a list of names, such as ['backoff'], not {inherit!r:.80}")
    return list(dict.fromkeys(map(str, inherit)))
