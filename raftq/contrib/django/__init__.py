"""A backend for `django.tasks`, and the app that provides `manage.py raftq_worker`.

It adapts `raftq.jobs.core`, which defines a task's message (a call), its queues and the rules for retries.

    backend          what Django calls
    backend_options  reads and checks a backend's `OPTIONS`, and the options in `@task(...)`
    backend_queues   the client of a process
    enqueueing       validates a call, and sends it at once or after the commit
    outbox/          the transactional outbox: stores a task as a row in the caller's transaction
    declared         finds the task that a message names, and imports nothing else
    task_handler     the worker's handler
    task_results     combines a task's record with its status in the queue
    task_records     what is stored of a task
    record_stores    keeps those records in the log of results, or in a cache
    fates            asks the queue for a task's status
    legacy           reads the results that earlier releases have stored
    deployment       describes the worker to `--check`
    api              Django's task API, or its backport

Stored results name the class of an error by its module, so `declared` and `fates` must keep their paths.
"""

from raftq.contrib.django.backend import RaftqBackend

__all__ = ["RaftqBackend"]
