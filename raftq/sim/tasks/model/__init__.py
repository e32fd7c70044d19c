"""The model of the task layer: it judges a history by the guarantees and their documented caveats.

    judge.py       applies all rules
    flows.py       rules for the steps, endings and aborts of flows
    views.py       rules for what `Job` and the tools say
    sharing.py     rules for calls with a common key, dedup id or `unique` value
    schedules.py   the shop's schedules, and rules for their ticks
    secrets.py     the rule for encrypted queues
    progress.py    rules for reports
    stops.py       rules for cancellations and aborts
    attempts.py    rules for when a task runs and with which values, and for its `on_failure`
    causes.py      what in a history can explain a repeated run, a death or a cancellation
    verdict.py     collects violations, and counts the uses of rules and allowances
    allowances.py  the caveats, each with its place in the manual
    history.py     the calls that were made, and what tasks and users saw
    catalog.py     what the application declares

It imports nothing else of raftq. A model that took a decision from the task layer would repeat its mistakes.
"""
