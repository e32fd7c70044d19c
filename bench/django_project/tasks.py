"""The same work as in `bench.celery_tasks`."""

from bench.django_project.settings import DONE
from raftq.contrib.django.api import base


@base.task
def count() -> None:
    with DONE.open("ab") as file:
        file.write(b".")
