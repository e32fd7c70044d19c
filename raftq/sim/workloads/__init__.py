"""Workloads: simulated applications that use the client library.

workload.py  state shared by all workers; reports their results to the checkers
queues.py    the queues of a run, and their random features
worker.py    the base class of the workers, which the remaining modules define
hosts.py     assigns workers to client hosts
hogs.py      clients that stall or read slowly, over a `raw_connection.py`
"""
