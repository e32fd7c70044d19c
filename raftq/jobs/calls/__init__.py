"""Task calls as queue messages, and the tools' operations on them.

A job is one message that calls a task. `raftq.jobs` and the Django backend share the formats defined here.
`raftq job` and the dashboard use the rest to list, find, retry and abort jobs without importing the
application's code.

Formats and names
    format       encodes a call as a message body, and maps its priority to the queue's
    value_limits refuses arguments and results that are too large or too deep
    decoding     decodes what applications write, within bounds
    reading      reads any message as a job, if it is one
    ids          the id of a job
    names        parses the ids and positions by which users name a message
    job_state    decides a job's state from its status and its records
    flow_queues  recognizes a queue of flows by its name
    seen         a job together with its message
    legacy       reads what earlier releases have stored
    flows        the stored data of flows: their steps and their progress
Listing and finding
    scan         iterates over the jobs of a queue and its dead-letter queue
    census       counts each task's jobs within a time limit
    successes    finds recent successes in a queue's log
    finding      finds a job by its id
    copies       finds the copy of a job that has returned from a dead-letter queue
    resolving    finds the message or the job that a user has named
    situation    reads one job's progress, pending abort and failing line of code
    member_errors  reads the errors of a flow's failed jobs, with the reader's grants
    schedules    finds each schedule's last and next run
    job_queues   tells which queues may have jobs, and which lack a worker
    ownership    tells which application a queue belongs to, and so which records may name it
    own_queues   adds the queues that the application declares
Changing jobs
    job_actions  retries and cancels jobs
    run_now      makes waiting jobs ready
    aborting     aborts a job or a flow that a tool has found
    aborts       requests the abort of one job, through a log that workers follow
    returns      sends dead letters from a dead-letter queue back to their source
    returning    builds the copies that it sends
    return_capacity  tells how many of them fit in a queue that drops its oldest messages
    forwarded    does that for chosen dead letters, without receiving the others
The application's auxiliary logs
    log_names    their names
    log_encryption  decides whether a new one is encrypted
    borrowed_keys  lets one use the key of the application's queues
    queue_lookup checks and waits for one that another process may create
    job_logs     reads and writes the logs of aborts and of progress
    progress     the record of a job's progress
    records      reads the log of results
    notes        what workers record of their schedules and failures
"""
