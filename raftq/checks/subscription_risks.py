"""Finds the risks of subscriptions, for `raftq cluster check`.

These are messages that nobody consumes, in a log also beyond its retention, and messages that are dropped because
they match no filter. It also notes the queues that acknowledge sends early.
"""

import shlex
from collections.abc import Iterator
from typing import Final

from raftq.base.limits import SECOND
from raftq.base.reserved_names import MOVE_GUARD_PREFIX
from raftq.base.text.quantities import counted
from raftq.base.wire import operations as ops
from raftq.checks.cluster_facts import Facts, Missing, known
from raftq.checks.fitness_report import SHOWN_MAX, UNCONSUMED_SECONDS, Finding, Remedies, Risk

_INTERNAL_PREFIX: Final = "__"
_LOSING: Final = "From feature level 10 only retain_bytes takes them, and it holds those beyond retain_seconds."


def unconsumed_subscription(facts: Facts, remedies: Remedies) -> Iterator[Risk]:
    for queue in filter(_needs_consumers, facts.each_queue()):
        names = [
            name
            for name, subscription in queue["subscriptions"].items()
            if _is_unconsumed(subscription, is_growing=queue["publish_rate"] > 0)
            and not name.startswith(MOVE_GUARD_PREFIX)
        ]
        # The default subscription, which nobody created on purpose, goes first.
        names.sort(key=lambda name: (name != "default", name))
        for count, name in enumerate(names, 1):
            yield _unconsumed(queue, name, remedies, is_last=count == len(queue["subscriptions"]))


def _unconsumed(queue: ops.NamedSample, name: str, remedies: Remedies, *, is_last: bool) -> Risk:
    subscription = queue["subscriptions"][name]
    text = (
        f"Subscription {name} of queue {queue['name']} has {counted(subscription['ready'], 'message')} "
        "waiting and no consumer. Start its consumer."
    )
    if not is_last:
        command = remedies.raftq("queue unsubscribe --force", queue["name"], name)
        return Risk(f"{text} If nobody needs it, delete it with its messages:", command)
    # Without its last subscription, the queue would drop all later messages.
    options = f"--subscription={shlex.quote(name)} --max {subscription['ready']} --wait 1 --json"
    file = shlex.quote(f"unconsumed-{queue['name']}.jsonl")
    command = remedies.raftq(f"receive {options}", queue["name"])
    return Risk(f"{text} If there is none, move the messages to a file:", f"{command} >> {file}")


def _needs_consumers(queue: ops.NamedSample) -> bool:
    return _is_live_queue(queue) and not queue["dead_letter_sources"]


def _is_live_queue(queue: ops.NamedSample) -> bool:
    """Return whether it is an application's queue in service. A log keeps its messages for readers."""
    return not (
        queue["name"].startswith(_INTERNAL_PREFIX)
        or queue["log_partitions"]
        or "standby_lag_us" in queue
        or "restoring_from" in queue
    )


def _is_unconsumed(subscription: ops.SubscriptionSample, *, is_growing: bool) -> bool:
    is_served = subscription["consumers"] or subscription["in_flight"] or subscription["deliver_rate"]
    if is_served or not subscription["ready"] or subscription["limit"] == "paused":
        return False
    is_overdue = subscription["oldest_age_us"] >= UNCONSUMED_SECONDS * SECOND
    return is_growing or is_overdue or not subscription["settled"]


def beyond_retention(facts: Facts, remedies: Remedies) -> Iterator[Risk]:
    for queue in facts.each_queue():
        for name, subscription in sorted(queue["subscriptions"].items()):
            who = f"Subscription {name} of log {queue['name']}"
            if subscription.get("is_losing"):
                text = f"{who} is so far behind that it loses messages to the log's retention. {_LOSING}"
            elif held := subscription.get("beyond_retention"):
                text = f"{who} holds {counted(held, 'message')} beyond retain_seconds, which stay on disk."
            else:
                continue
            # Deleting is no remedy for a consumer that is only slow, or for messages that are not due yet.
            if subscription["consumers"] or subscription["in_flight"] or subscription["delayed"]:
                command = remedies.raftq(f"queue why --subscription={shlex.quote(name)}", queue["name"])
                yield Risk(f"{text} See what it waits for:", command)
            else:
                command = remedies.raftq("queue unsubscribe --force", queue["name"], name)
                yield Risk(f"{text} Start its consumer. If nobody needs it, delete it with its messages:", command)


def unmatched_messages(facts: Facts, remedies: Remedies) -> Iterator[Risk]:
    for queue in filter(_drops_unmatched, facts.each_queue()):
        if queue["unmatched"] > queue["old_unmatched"]:
            text = (
                f"Queue {queue['name']} has dropped {counted(queue['unmatched'], 'message')} that matched no "
                "filter. Correct the headers, change a filter with `raftq queue update-subscription`, "
                "or consume a subscription that gets everything:"
            )
            # This name is free, because "default" never has a filter.
            command = remedies.raftq("queue subscribe --start latest", queue["name"], "default")
            yield Risk(text, command)


def early_acks(facts: Facts) -> Iterator[Finding]:
    """Note the queues that acknowledge a send before a quorum has it. Raises: Unknown."""
    early = known(facts.cluster)["early_acks"]
    if not early["count"]:
        return
    shown = [f"{name} (acks={acks})" for name, acks in early["queues"].items()][:SHOWN_MAX]
    rest = early["count"] - len(shown)
    text = (
        f"Sends to {', '.join(shown)}{f' and {rest} more' if rest else ''} are acknowledged before a "
        "quorum has them, so losing one node can lose them. `raftq queue update QUEUE --acks quorum` ends that."
    )
    yield Finding("early_acks", text)


def formerly_unmatched(facts: Facts) -> list[str]:
    """Return the names of the queues that have dropped unmatched messages, but none lately."""
    if isinstance(facts.queues, Missing):
        return []
    dropping = filter(_drops_unmatched, facts.queues)
    return [each["name"] for each in dropping if each["unmatched"] == each["old_unmatched"]]


def _drops_unmatched(queue: ops.NamedSample) -> bool:
    has_only_filters = all(each["filter"] for each in queue["subscriptions"].values())
    return _is_live_queue(queue) and has_only_filters and bool(queue["unmatched"])
