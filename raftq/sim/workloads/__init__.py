"""The simulator's workloads: simulated applications that use the client library.

The main workload consists of small tasks, called workers, whose results go to the same checkers:

    main_workload.py   the base class of the workers, their shared state, and their reports to the checkers
    queue_plans.py     the queues of a run, and their random features
    *_workers.py       the workers that send, consume, read and administer
    client_hosts.py    assigns workers to client hosts
    header_filters.py  draws headers and filters

Further workloads have clients, queues and checks of their own:

    side_load.py       their base class
    *_load.py          appends, deep queues, expiring queues, a pipeline, removals and seeks
    filter_loads.py    filtered subscriptions
    sample_queues.py   queues with random options
    plain_programs.py  programs with default options, through outages and absences
    auto_acking.py     a consumer with `auto_ack`, through long outages
    old_messages.py    messages that stay while the log is truncated past them
    hogs.py            clients that stall or read slowly
    call_probes.py     calls that must end in time during faults
"""
