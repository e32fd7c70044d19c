"""A backend for `django.tasks`, and the app that provides `manage.py raftq_worker`.

backend       what Django calls
options       reads a backend's `OPTIONS`
task_options  a task's key, dedup id, attempts, backoff and time limit
checks        finds settings that are wrong, or that a queue does not follow
enqueueing    validates a call, and sends it
transactions  holds a task back until the commit
outbox        the app that makes a task a row of the caller's transaction
queues        the client of a process, which creates queues on first use
messages      a task as a message, and its priority as a level
declared      finds the task that a message names, and imports nothing else
schedules     recurring tasks from the settings
running       the worker's handler
attempts      the signals and the result of one attempt
results       results in a cache
cache_writer  the thread that writes them
fates         asks the queue what has become of a task
logs          makes failures reach the log and `ADMINS`
shared_loop   the event loop of async tasks
reloading     restarts the worker when code changes
api           Django's task API, or its backport
"""

from raftq.contrib.django.backend import RaftqBackend

__all__ = ["RaftqBackend"]
