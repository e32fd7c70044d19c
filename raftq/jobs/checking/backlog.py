"""Sorts a queue's unfinished jobs by why the new code could not run them."""

import re
import shlex
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final

from raftq.calls.format import MalformedTask, decode
from raftq.calls.ids import JobId
from raftq.client.message import BaseMessage
from raftq.jobs.checking.deployment import Deployment, Misfit
from raftq.jobs.core.findings import Finding
from raftq.plurals import counted

_GROUPS_MAX: Final = 200
"""Names come from messages, so there can be as many as jobs. Further tasks share one group."""

_OTHER_TASKS: Final = "other tasks"
_PLAIN_NAME: Final = re.compile(r"\w[\w.:/<>-]{0,199}")
"""Only such a name goes into a command, because any sender can choose one."""


@dataclass(slots=True)
class _Group:
    """The jobs of one task with one kind of misfit, and the first of them."""

    task: str
    misfit: Misfit
    first_id: str
    count: int = 0


@dataclass
class Backlog:
    """What was read of one queue. `total` counts its unfinished jobs when the check began."""

    queue: str
    total: int = 0
    read: int = 0
    unreadable: int = 0
    refusal: str = ""
    """Why the reading has not begun, or has ended early."""
    has_promised_result: bool = False
    _malformed: int = 0
    _groups: dict[tuple[str, str, str], _Group] = field(default_factory=dict)

    def add(self, messages: Iterable[BaseMessage], deployment: Deployment) -> None:
        queue_name = deployment.settings.queue_name(self.queue)
        for message in messages:
            self.read += 1
            try:
                call = decode(message.body)
            except MalformedTask:
                self._malformed += 1
                continue
            misfit = deployment.misfit(queue_name, call)
            if misfit is None:
                self.has_promised_result |= deployment.promises_result(call)
            else:
                self._count(call.task, misfit, JobId.of(call, message))
        # A dead job that is retried meanwhile was not counted.
        self.total = max(self.total, self.read)

    def _count(self, task: str, misfit: Misfit, job_id: JobId) -> None:
        is_new = (task, misfit.kind, misfit.name) not in self._groups
        if is_new and len(self._groups) >= _GROUPS_MAX:
            task = _OTHER_TASKS
        new = _Group(task, misfit, str(job_id))
        self._groups.setdefault((task, misfit.kind, misfit.name), new).count += 1

    def findings(self) -> Iterator[Finding]:
        for group in self._groups.values():
            yield self._finding(group)
        if self._malformed:
            text = (
                f"the queue {self.queue!r} has {counted(self._malformed, 'message', grouped=True)} "
                "without a call of a task. Any worker of tasks makes such a message dead"
            )
            yield Finding("note", "not_a_job", self.queue, text)
        if self.unreadable:
            jobs = counted(self.unreadable, "job", grouped=True)
            text = f"{jobs} in the queue {self.queue!r} cannot be decrypted or decoded"
            remedy = "Give the check and the worker every encryption key that senders have used"
            yield Finding("unchecked", "jobs", self.queue, text, remedy)
        if self.refusal:
            text = f"the jobs in the queue {self.queue!r} cannot be read: {self.refusal}"
            yield Finding("unchecked", "jobs", self.queue, text)

    def _finding(self, group: _Group) -> Finding:
        misfit = group.misfit
        text = (
            f"the queue {self.queue!r} has {counted(group.count, 'job', grouped=True)} of "
            f"{group.task:.200}, such as {group.first_id:.200}: {misfit.reason}"
        )
        remedy = misfit.remedy
        if misfit.kind == "problem" and _PLAIN_NAME.fullmatch(group.task):
            selection = shlex.join(["--queue", self.queue, "--task", group.task])
            remedy += f". Or drop all waiting jobs of the task with `raftq job cancel {selection}`"
        return Finding(misfit.kind, misfit.name, self.queue, text, remedy)
