"""The parts of `raftq replay` that publish recorded messages, check the result and plot it.

player.py         publishes on schedule and reads the target back, on an executor
publish_listener.py  what the player tells the simulated consumers
dedup_ids.py      keeps the target from taking a message for a duplicate
fitting.py        keeps priorities and due times, or refuses the target
restored_source.py  refuses a target that was restored from the source
time_order.py     sorts a partition into the source's delivery order
wanted.py         which messages the filters of subscriptions want
deliverable.py    checks that consumers can receive what was stored
plots.py          draws the measurements
"""
