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
mending    retries and cancels jobs
"""
