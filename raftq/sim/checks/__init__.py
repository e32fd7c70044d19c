"""The simulator's checkers: observers that raise `ViolationError` when a run breaks a guarantee.

    replicated_log.py          Raft's safety properties, durability before acknowledgement, and log time
    redundancy.py              needed messages stay on a majority of disks
    stored_messages.py         every replica stores the needed messages, also after a truncation
    message_ledger.py          messages and availability, as clients see them
    call_bounds.py             the time that calls may take during faults
    buffer_rules.py            the memory of a node's connections, against its budget for buffers
    prefetch_limit.py          the messages in flight to one consumer
    name_linearizability.py    linearizability of queue creation and deletion
    append_linearizability.py  linearizability of conditional appends and reads by key
    key_logs.py                removals by key
    status_checks.py           the statuses of messages, and the requests that wait for them
    copied_queue.py            a restored, promoted or recovered queue, against its `committed_history.py`
    feature_coverage.py        which combinations of features a series of runs has tested
    queue_model.py             the reference model of the queue state machine

The queue model keeps its state in `partition_model.py` and `partition_locations.py`. Some of its rules are in
`delivery_progress.py`, `limit_model.py`, `filter_checks.py` and `redelivery_model.py`.
"""
