"""The model of the task layer: it judges a history by the guarantees and their documented caveats.

    judge.py           applies all rules
    job_rules.py       rules for single jobs: their runs, states, stops, progress and shared keys
    flow_rules.py      rules for the steps, endings and aborts of flows
    schedule_rules.py  the shop's schedules, and rules for their ticks
    allowances.py      the caveats, each with its place in the manual, and the verdict that counts their uses
    task_history.py    what the application declares, the calls that were made, and what tasks and users saw

It imports nothing else of raftq. A model that took a decision from the task layer would repeat its mistakes.
"""
