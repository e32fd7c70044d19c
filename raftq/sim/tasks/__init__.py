"""The simulator's workload for the task layer, and its model. `task_scenario.py` draws the episodes.

    users.py        enqueues calls and flows, stops and retries them, and looks at them
    operations.py   runs the cluster and the workers: deploys, crashes, freezes, restores and gaps
    application.py  the two services in their versions, whose tasks record what they see
    schedules.py    the shop's scheduled tasks
    model/          judges the history by the guarantees

The workload uses the public API of `raftq.jobs`, and the functions behind `raftq job`.
"""
