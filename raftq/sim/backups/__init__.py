"""Runs in which an operator backs up, restores, mirrors and promotes, beside everything else.

run.py         one run: its phases, with faults or on slow hardware, and its result
operations.py  what the operator does, and what must hold afterwards
load.py        the clients: a pipeline, short-lived queues, moves and changing limits
sites.py       the primary, the standby site and the mirror between them
twin.py        the model of the pipeline, which says what a copy may hold
store.py       a store in memory
"""
