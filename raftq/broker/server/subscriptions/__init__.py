"""Creates, changes, deletes and expires a subscription in all partitions of its queue, or in none.

Each partition has a *copy* of the subscription. While the subscription is being created or deleted, the affected
copies are *pending*, and start no receive. The others are *confirmed*. A new copy is pending until every partition has
one, and no copy is deleted until all are pending. One rule therefore finishes any interrupted change: if every
partition has a copy, keep them, and otherwise delete the pending ones. See decision 0031.

    subscription_upkeep   what a group's leader does for receivers and on its own: use, expiry and recovery
    use_records           what counts as use and how it is recorded, for subscriptions and queues alike
    default_retention     decides whether a log's "default" keeps messages beyond `retain_seconds`
    coordinator           runs a creation or a deletion, on the leader of the queue's first partition
    change_plan           chooses its next step; pure
    subscription_copies   a group's part in it, and the cursor that marks a copy as pending
    filter_checks         checks a requested filter, and remembers which names have had one
    revisions             replaces a filter or a subscription's own options, without making any copy pending
    seek_operations       moves a subscription back or forth
    stored_matches        matches stored messages against a filter, for an earlier start, a seek or a cancel
"""
