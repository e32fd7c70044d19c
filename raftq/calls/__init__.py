"""Calls of tasks as messages, for applications and for the tools that have no application's code.

format     a call of a task as a message, and its priority as a level
ids        the id of a job
reading    reads any message as a job
names      the names that raftq prints for a message
seen       a job with its state
records    what a log of results holds of a job
scan       walks the jobs of a queue and its dead-letter queue
census     counts each task's jobs within a limit of time
finding    finds a job by its id
resolving  finds the message or the job with any name
returns    sends dead letters back, unless their subscription would not get them
forwarded  returns chosen letters of a dead-letter queue
mending    retries and cancels jobs
run_now    makes waiting jobs ready
log_names  the names of an application's logs
job_logs   the logs of aborts and of progress
aborts     asks for the abort of a job
aborting   aborts a job or a flow that a tool has found
progress   what a job has reported
job_queues which queues may have jobs, and which lack a worker
successes  finds recent successes in a queue's log
timing     when the ticks of a schedule are due
notes      what workers note of their schedules and failures
schedules  each schedule's last tick and its next
flows      the plans and journals of flows
situation  one job's progress, pending abort and place of failure
"""
