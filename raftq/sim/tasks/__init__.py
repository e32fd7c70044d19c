"""The simulator's workload for the task layer, and its model. `task_scenario.py` draws the episodes.

    task_users.py       enqueues calls and flows, stops and retries them, and looks at them
    task_operations.py  runs the cluster and the workers: deploys, crashes, freezes, restores and gaps
    task_services.py    the two services in their versions, whose tasks record what they see
    model/              judges the history by the guarantees

The workload uses the public API of `raftq.jobs`, and the functions behind `raftq job`.
"""
