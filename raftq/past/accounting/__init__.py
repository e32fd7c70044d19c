"""Accounts for every stored message of every subscription, with code that shares no decision with the broker.

The state machine may be wrong, in a node and in an audit alike. So this package keeps its own *books* of which
messages wait, are in flight or are dead. It derives them from the stored batches and the logged commands, and
treats what the state machine reports as claims that need a reason. It is pure: it reads no file and no clock.

    bookkeeper      follows a group's log, command by command; its docstring has the method
    publishing      enters a stored batch into the books
    administration  enters options, subscriptions, purges and the like
    receives        enters what a receive asks for, and checks what it is handed
    sessions        enters extensions, starts and disconnects, and checks who settles a message
    deadlines       works out each delivery's deadline
    blame           works out why a delivery ends without an ack, and which messages have failed
    deliveries      checks deliveries, and the end of each attempt
    reasons         checks why a message was acknowledged, dead-lettered, discarded or redriven
    seeks           checks seeks, and the messages that come again
    chosen          checks skips and redeliveries of chosen messages
    reconcile       compares the books with the state machine's state
    stored_matches  checks what a filter has got of the messages that were stored before it asked
    books, step     the books, and one command while it is checked; `flights` has deliveries and sessions
    range_map       stores values by offset
    stretches       adds up the parts of a subscription's history to its `balance`

These rules also serve the simulator's model, which judges the replies that clients get:

    filters, times, duplicates, key_order, limits
"""
