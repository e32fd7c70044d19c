"""The simulator's workloads: simulated applications that use the client library.

The main workload consists of small tasks, called workers, whose results go to the same checkers:

workload.py   state shared by all workers; reports their results to the checkers
queues.py     the queues of a run, and their random features
worker.py     the base class of the workers, which producing.py, consuming.py and others define
hosts.py      assigns workers to client hosts

Further workloads have clients, queues and checks of their own:

side_load.py  their base class, used by appending.py, deep.py, pipeline.py, removing.py, topic.py and others
plain.py      programs with default options, through outages and absences
choosing.py   skips and redelivers messages of the sample queues
seeking.py    moves a subscription of a log back and forth
expiring.py   queues that are used about when they expire
hogs.py       clients that stall or read slowly, over a `raw_connection.py`
probes.py     calls that must end in time during faults
"""
