import os
import signal
from contextlib import ExitStack, suppress
from functools import partial

from django.db import DatabaseError, connection, transaction
from django.http import HttpResponse
from django.urls import path

import raftq
from shop import tasks
from shop.models import Order


def order(request, task, name):
    try:
        with transaction.atomic():
            created = Order.objects.create(name=name)
            transaction.on_commit(partial(getattr(tasks, task).enqueue, created.id))
            transaction.set_rollback(name == "cancelled")
    except raftq.RaftqError as error:
        return HttpResponse(type(error).__name__, status=503)
    return HttpResponse(str(os.getpid()))


def die():
    os.kill(os.getpid(), signal.SIGKILL)


def die_before_deletion(execute, sql, *arguments):
    if sql.startswith("DELETE"):
        die()
    return execute(sql, *arguments)


def checkout(request, ending, name):
    """Place an order and enqueue its task. The transaction ends as `ending` says."""
    with ExitStack() as stack:
        if ending == "kill-after-send":
            stack.enter_context(connection.execute_wrapper(die_before_deletion))
        stack.enter_context(transaction.atomic())
        if ending == "kill-after-commit":
            transaction.on_commit(die)
        if ending == "raising-callback":
            transaction.on_commit(lambda: 1 / 0)
        with transaction.atomic():
            Order.objects.create(name=name)
            tasks.record.enqueue(name)
            tasks.record.using(queue_name="witness").enqueue(name)
            transaction.set_rollback(ending == "savepoint")
        if ending == "kill-before-commit":
            die()
        if ending == "swallowed-error":
            with suppress(DatabaseError), connection.cursor() as cursor:
                cursor.execute("SELECT 1 / 0")
        if ending == "rollback":
            transaction.set_rollback(True)
    return HttpResponse()


urlpatterns = [path("checkout/<ending>/<name>", checkout), path("<task>/<name>", order)]
