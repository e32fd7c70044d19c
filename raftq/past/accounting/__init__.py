"""Accounts for every stored message of every subscription, with code that shares no decision with the broker.

The state machine may be wrong, in a node and in an audit alike. So this package keeps its own *books* of which
messages wait, are in flight or are dead. It derives them from the stored batches and the logged commands, and
treats what the state machine reports as claims that need a reason. It is pure: it reads no file and no clock.

    bookkeeper       follows a group's log, command by command; its docstring has the method
    admin_commands   enters options, subscriptions, purges and the like
    delivery_checks  checks receives, deliveries, their deadlines, who settles them, and the end of each attempt
    ending_checks    checks why a message was acknowledged, dead-lettered, discarded or redriven
    seek_checks      checks seeks, skips and redeliveries
    reconcile        compares the books with the state machine's state
    books            the books of one partition
    checked_command  one command while it is checked
    range_map        stores values by offset
    stretches        adds up the parts of a subscription's history to its `balance`
    queue_rules      what a queue's options mean; the simulator's model judges clients' replies by them too
"""
