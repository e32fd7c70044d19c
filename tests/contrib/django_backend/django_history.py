"""A seeded run of Django tasks against a real cluster, which records a history for the simulator's model.

Django's connections, the relay and SQLite need real threads and the real clock, so the simulator cannot run them.
The seed decides the calls, transactions and crashes of the sender, but not the timing.
"""

import io
import math
import random
import threading
import time
from contextlib import nullcontext, suppress
from datetime import timedelta
from unittest.mock import patch

from django import db
from django.core.management import call_command
from django.db import transaction
from django.utils import timezone
from django_in_process import working
from support.waiting import until

from raftq.contrib.django.api import base
from raftq.contrib.django.outbox.models import OutboxTask
from raftq.contrib.django.outbox.relay import Outbox
from raftq.sim.tasks.model.judge import secrets_in
from raftq.sim.tasks.model.task_history import (
    DELIVERY_LIMIT,
    FIRST_VERSION,
    PRIVATE_ARGUMENT,
    PRIVATE_ERROR,
    SHOP,
    TASKS,
    Call,
    Look,
    RecordedRun,
)

REQUESTS = 24
WORK_SECONDS = 0.03
FATES = [(), (), (), ("failed",), ("failed",) * (DELIVERY_LIMIT - 1), ("failed",) * (DELIVERY_LIMIT + 1)]


class RolledBack(Exception):
    pass


class Shop:
    """The tasks' bodies, and a sender. The history has no workers, so the model demands no speed."""

    current = None

    def __init__(self, history, seed):
        Shop.current = self
        self.history = history
        self._choose = random.Random(seed)
        self._tasks = {function.__name__: declare(function) for function in (plain, keyed, once)}
        self._results = {}
        self._starting = threading.Lock()

    def run(self, token, **values):
        history = self.history
        with self._starting:
            fates = history.calls[token].fates[len(history.runs_of(token)) :]
            run = RecordedRun(
                number=len(history.runs), token=token, job_id=str(token), worker="", values=values, began=time.time()
            )
            history.runs.append(run)
        time.sleep(WORK_SECONDS)
        run.ending, run.ended = fates[0] if fates else "succeeded", time.time()
        if not run.has_succeeded:
            raise ConnectionError(PRIVATE_ERROR)
        return run.result

    def play(self):
        with working("--concurrency=3"), working("--concurrency=3"):
            for _ in range(REQUESTS):
                self._choose.choice((self._enqueue, self._request, self._request, self._request))()
            until(lambda: not OutboxTask.objects.exists())
            for call in self.history.calls.values():
                if not call.is_rolled_back:
                    self._look(call)
        # Nobody has waited for a job that should not exist.
        call_command("raftq_worker", "--burst", stdout=io.StringIO())

    def _request(self):
        """A transaction. Its process may crash after the commit: before it sends, or before it deletes the rows."""
        crash = self._choose.choice((None, None, "before the send", "after the send"))
        keeping_rows = patch.object(Outbox, "_settle") if crash == "after the send" else nullcontext()
        with keeping_rows, suppress(RolledBack), transaction.atomic():
            calls = self._block(depth=0)
            for row in OutboxTask.objects.values_list():
                self.history.stored_secrets |= secrets_in(repr(row).encode())
            if crash == "before the send":
                db.connection.run_on_commit.clear()
            for call in calls:
                call.committed = time.time()

    def _block(self, depth):
        """Return the calls of an `atomic` block that no savepoint has undone. Raises: RolledBack."""
        calls = []
        for _ in range(self._choose.randint(1, 3)):
            if depth == 0 and self._choose.random() < 0.3:
                with suppress(RolledBack), transaction.atomic():
                    calls += self._block(depth + 1)
            else:
                calls.append(self._enqueue(committed=math.inf))
        if self._choose.random() < 0.25:
            raise RolledBack
        return calls

    def _enqueue(self, committed=0):
        choose = self._choose
        call = Call(
            token=len(self.history.calls),
            task=choose.choice(("plain", "keyed", "keyed", "once")),
            service=SHOP,
            version=FIRST_VERSION,
            values={"group": choose.choice("ab"), "note": PRIVATE_ARGUMENT},
            delay=choose.choice((0, 0, 0, 0, 0.5)),
            fates=choose.choice(FATES),
            began=time.time(),
            committed=committed,
        )
        self.history.calls[call.token] = call
        task = self._tasks[call.task]
        if call.delay:
            task = task.using(run_after=timezone.now() + timedelta(seconds=call.delay))
        self._results[call.token] = task.enqueue(call.token, **call.values)
        call.ended = time.time()
        return call

    def _look(self, call):
        """Record the call's end. Each call has its own id in Django, so the token in its result names its job."""
        task, result_id = self._tasks[call.task], self._results[call.token].id
        until(lambda: task.get_result(result_id).is_finished)
        began = time.time()
        result = task.get_result(result_id)
        call.job_id = str(result.args[0])
        if result.status == base.TaskResultStatus.SUCCESSFUL:
            said = {"outcome": "succeeded", "result": result.return_value}
        else:  # Django has no reasons, and these tasks can die only of their attempts.
            said = {"outcome": "failed", "reason": "delivery_limit", "error": result.errors[-1].traceback}
        shown = said["outcome"], said["outcome"]
        look = Look(token=call.token, job_id=call.job_id, began=began, ended=time.time(), shown=shown, **said)
        self.history.looks.append(look)


def declare(function):
    declared = TASKS[function.__name__]
    return base.task(
        queue_name=declared.queue,
        key="{group}" if declared.has_key else None,
        dedup_id="{group}" if declared.has_dedup_id else None,
        delivery_limit=DELIVERY_LIMIT,
    )(function)


def plain(token, group, note):
    return Shop.current.run(token, group=group, note=note)


def keyed(token, group, note):
    return Shop.current.run(token, group=group, note=note)


async def once(token, group, note):
    return Shop.current.run(token, group=group, note=note)
