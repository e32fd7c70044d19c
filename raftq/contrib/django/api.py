"""The names of `django.tasks`, which before Django 6 come from the backport `django-tasks`."""

from raftq.errors import NotInstalled

try:
    import django

    if django.VERSION >= (6,):
        from django.tasks import base, checks, signals, task_backends
        from django.tasks.backends.base import BaseTaskBackend
        from django.tasks.exceptions import InvalidTask, TaskResultDoesNotExist
        from django.utils.json import normalize_json
    else:
        from django_tasks import base, checks, signals, task_backends
        from django_tasks.backends.base import BaseTaskBackend
        from django_tasks.exceptions import InvalidTaskError as InvalidTask
        from django_tasks.exceptions import TaskResultDoesNotExist
        from django_tasks.utils import normalize_json
except ModuleNotFoundError as missing:
    raise NotInstalled(
        "the task backend needs Django 6, or Django 5.2 and django-tasks: "
        'run pip install ".[django]" in a checkout of raftq'
    ) from missing

__all__ = [
    "BaseTaskBackend",
    "InvalidTask",
    "TaskResultDoesNotExist",
    "base",
    "checks",  # Importing it registers the backends' system checks.
    "normalize_json",
    "signals",
    "task_backends",
]
