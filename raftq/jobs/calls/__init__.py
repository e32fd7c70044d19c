"""Task calls as queue messages, and the tools' operations on them.

A job is one message that calls a task. `raftq.jobs` and the Django backend share the formats defined here.
`raftq job` and the dashboard use the rest to list, find, retry and abort jobs without importing the
application's code.

Formats and names
    format           encodes a call as a message body, and maps its priority to the queue's
    value_limits     bounds the size and depth of what is encoded and decoded
    job_messages     reads any message as a job, if it is one, and gives it an id
    job_state        decides a job's state from its status and its records
    job_summary      a job together with its message
    legacy           reads what earlier releases have stored
    flows/           the stored data of flows: their steps and their progress
Listing and finding
    job_queues       tells which queues may have jobs, and which application they belong to
    scan             iterates over the jobs of a queue and its dead-letter queue
    census           finds recent successes, and counts each task's jobs within a time limit
    finding          finds a job by its id
    message_names    finds the message or the job that a user has named
    job_diagnosis    reads one job's progress, pending abort and failing line of code
    schedule_search  finds each schedule's last and next run
Changing jobs
    job_actions      retries and cancels jobs
    cancellations    records a cancellation in the log of results, where the queue's status is not enough
    run_now          makes waiting jobs ready
    aborting         aborts a job or a flow that a tool has found
    aborts           requests the abort of one job, through a log that workers follow
    forwarded        returns chosen dead letters from a dead-letter queue, without receiving the others
The application's auxiliary logs
    log_names        their names, and that of the queue of flows
    log_setup        their encryption, and the wait for one that another process may create
    job_logs         reads and writes the logs of aborts, of progress and of notes
    job_progress     the record of a job's progress, which its copies share
    result_records   reads the log of results
"""
