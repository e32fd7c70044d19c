"""The simulator's checkers: observers that raise `ViolationError` when a run breaks a guarantee.

The main ones:

replication.py      Raft's safety properties, and durability before acknowledgement
redundancy.py       needed messages stay on a majority of disks, which disk_image.py reads
last_copy.py        whether a fault would leave a copy of everything
log_time.py         log time (the timestamps of Raft entries) under clock jumps
ledger.py           messages and availability, as clients see them
majority.py         the time that calls may take during faults
buffers.py          the memory of a node's connections, against its budget for buffers
prefetch.py         the messages in flight to one consumer
register.py         linearizability of queue creation and deletion
appends.py          linearizability of conditional appends and reads by key
status_calls.py     linearizability of `message_status`
waits.py            no node keeps a request waiting for a message that has finished
copies.py           a restored, promoted or recovered queue, against a committed prefix of its original
plain_results.py    what programs with default options have processed
queue_model.py      the reference model of the queue state machine, which uses
                    partition_model.py, key_order.py, time_order.py, lateness.py and delivery_limits.py
chosen.py           skips and redeliveries, for that model
allowances.py       a partition's share of the delivery limits, and a check of rates
"""
