import os
from functools import partial

from django.db import transaction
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


urlpatterns = [path("<task>/<name>", order)]
