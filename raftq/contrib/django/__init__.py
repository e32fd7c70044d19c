"""A backend for `django.tasks`, and the app that provides `manage.py raftq_worker`.

It adapts `raftq.jobs.core`, which defines a task's message (a call), its queues and the rules for retries.

backend       what Django calls
options       reads a backend's `OPTIONS`
task_options  the options in `@task(...)`
checks        finds settings that are wrong
enqueueing    validates a call, and sends it
transactions  defers sending a task until the commit
outbox        the transactional outbox: stores a task as a row in the caller's transaction
queues        the client of a process
messages      converts between Django's times and those of a message
declared      finds the task that a message names, and imports nothing else
project       what the tasks and schedules need of each queue
schedules     recurring tasks from the settings
running       the worker's handler
attempts      the signals and the result of one attempt
time_limits   calls a task within its soft limit
results       combines a task's record with its status in the queue
records       what is stored of a task
log_records   records in the log of results
cache_records records in a cache
cache_writer  the thread that writes those
encryption    encrypts those, and the outbox's rows
fates         asks the queue for a task's status
logs          makes failures reach the log and `ADMINS`
shared_loop   the event loop of async tasks
deployment    describes the worker to `--check`
reloading     restarts the worker when code changes
api           Django's task API, or its backport
"""

from raftq.contrib.django.backend import RaftqBackend

__all__ = ["RaftqBackend"]
