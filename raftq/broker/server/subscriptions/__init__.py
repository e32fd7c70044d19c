"""Creates, deletes and expires a subscription in all partitions of its queue, or in none.

Each partition has a copy of the subscription. While a change is under way, the copies that it
affects are pending, and start no receive. A new copy is pending until every partition has one, and
no copy is deleted until all are pending. One rule therefore finishes any interrupted change: if every
partition has a copy, keep them, and otherwise delete the pending ones. See decision 0031.

    upkeep          what a group's leader does for receivers and on its own: use, expiry and recovery
    use             what counts as use and how its records are read, for subscriptions and queues alike
    queue_use       notices the use of a queue that can expire as a whole
    unasked         decides whether a log's "default" keeps messages beyond `retain_seconds`
    coordinator     runs a change, on the leader of the queue's first partition
    existing        recognizes a complete subscription while a group is down
    backlog         refuses to delete one that has messages, unless that is forced
    filtered        checks a requested filter
    filter_label    remembers in the metadata which names have had a filter
    filter_changes  replaces a filter, without making any copy pending
    policy_changes  changes the options that a subscription has of its own, likewise
    seeks           moves a subscription back or forth; `seek_survey` is a group's part in that
    revision_upkeep finishes such changes if they were interrupted
    cancels         tells a cancel which subscriptions have filtered its messages
    stored_matches  matches stored messages against a filter, for an earlier start or a seek
    copies          a group's part in a change
    plan            chooses the next step; pure
    pending         the cursor that marks a copy as pending
"""
