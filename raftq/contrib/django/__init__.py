"""A backend for `django.tasks`, and the app that provides `manage.py raftq_worker`.

backend    what Django calls: validates and enqueues tasks, and checks the settings
options    reads a backend's `OPTIONS`
queues     the client of a process, which creates queues on first use
messages   a task as a message, and its priority as a level
declared   finds the task that a message names, and imports nothing else
schedules  recurring tasks from the settings
running    the worker's handler and its middleware
api        Django's task API, or its backport
"""

from raftq.contrib.django.backend import RaftqBackend

__all__ = ["RaftqBackend"]
