"""Groups a queue's unfinished jobs by why the new code could not run them, for the pre-deploy check.

`gather` feeds it the messages, and `assess` asks for one finding per task and kind of incompatibility.
"""

import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import ClassVar, Final

from raftq.base.text.commands import quoted, raftq_command
from raftq.base.text.plurals import counted
from raftq.client.internal.messages import BaseMessage
from raftq.jobs.calls.format import Call, MalformedTask, decode
from raftq.jobs.calls.ids import JobId
from raftq.jobs.checking.deployment import Deployment, Incompatibility
from raftq.jobs.core.findings import Finding

_GROUPS_MAX: Final = 200
"""Names come from messages, so there can be as many as jobs. Further tasks share one group."""

_OTHER_TASKS: Final = "other tasks"
_PLAIN_NAME: Final = re.compile(r"\w[\w.:/<>-]{0,199}")
"""Only such a name goes into a command, because any sender can choose one."""


@dataclass(slots=True)
class IncompatibleJobs:
    """The jobs of one task that have the same kind of incompatibility, and the id of the first."""

    task: str
    misfit: Incompatibility
    first_id: str
    count: int = 0


@dataclass
class Backlog:
    """The tally of one queue's jobs. `total` counts its unfinished jobs when the check began."""

    queue: str
    total: int = 0
    read: int = 0
    unreadable: int = 0
    refusal: str = ""
    """Why the reading has not begun, or has ended early."""
    has_promised_result: bool = False
    is_outbox: bool = False
    """Whether the jobs are rows of Django's outbox that have yet to be sent to the queue."""
    is_encrypted: bool = False
    """Whether the queue is, so that no finding may quote an argument."""
    _malformed: int = 0
    _groups: dict[tuple[str, str, str], IncompatibleJobs] = field(default_factory=dict)

    def add(self, messages: Iterable[BaseMessage], deployment: Deployment) -> None:
        for message in messages:
            self.add_body(message.body, deployment, partial(JobId.of, message=message))

    def add_body(self, body: bytes, deployment: Deployment, id_of: Callable[[Call], object]) -> None:
        self.read += 1
        # A dead job that is retried meanwhile was not counted.
        self.total = max(self.total, self.read)
        try:
            call = decode(body)
        except MalformedTask:
            self._malformed += 1
            return
        misfit = deployment.misfit(deployment.settings.queue_name(self.queue), call)
        is_own_task = misfit is None or misfit.name == "arguments"
        if is_own_task:
            self.has_promised_result |= deployment.promises_result(call)
        if misfit is not None:
            shown = misfit.without_values() if self.is_encrypted else misfit
            self._count(call.task, shown, str(id_of(call)))

    @property
    def _location(self) -> str:
        return f"the outbox for {self.queue!r}" if self.is_outbox else f"the queue {self.queue!r}"

    def _count(self, task: str, misfit: Incompatibility, job_id: str) -> IncompatibleJobs:
        is_new = (task, misfit.kind, misfit.name) not in self._groups
        if is_new and len(self._groups) >= _GROUPS_MAX:
            task = _OTHER_TASKS
        new = IncompatibleJobs(task, misfit, job_id)
        group = self._groups.setdefault((task, misfit.kind, misfit.name), new)
        group.count += 1
        return group

    def findings(self) -> Iterator[Finding]:
        for group in self._groups.values():
            yield self._finding(group)
        if self._malformed:
            text = (
                f"{self._location} has {counted(self._malformed, 'message', grouped=True)} "
                "without a call of a task, which no version of the code can run"
            )
            yield Finding("note", "not_a_job", self.queue, text)
        if self.unreadable:
            jobs = counted(self.unreadable, "job", grouped=True)
            text = f"{jobs} in the queue {self.queue!r} cannot be decrypted or decoded"
            remedy = (
                "Give the check and the worker every encryption key that senders have used. "
                "A worker exits at a job whose key it lacks"
            )
            yield Finding("unchecked", "jobs", self.queue, text, remedy)
        if self.refusal:
            text = f"the jobs in {self._location} cannot be read: {self.refusal}"
            yield Finding("unchecked", "jobs", self.queue, text)

    def _finding(self, group: IncompatibleJobs) -> Finding:
        misfit = group.misfit
        text = (
            f"{self._location} has {counted(group.count, 'job', grouped=True)} of "
            f"{group.task:.200}, such as {quoted(group.first_id)}: {misfit.reason}"
        )
        remedy = misfit.remedy
        if misfit.kind == "problem" and not self.is_outbox and _PLAIN_NAME.fullmatch(group.task):
            cancel = raftq_command("job cancel", options=["--queue", self.queue, "--task", group.task])
            remedy += f". Or drop all waiting jobs of the task with `{cancel}`"
        return Finding(misfit.kind, misfit.name, self.queue, text, remedy)


@dataclass
class OptionalBacklog(Backlog):
    """The tally of what the new code reads only on request, such as a queue's dead jobs. It gives only notes."""

    noun: ClassVar[str] = "dead job"

    def findings(self) -> Iterator[Finding]:
        for group in self._groups.values():
            misfit = group.misfit
            if misfit.kind == "problem":
                text = (
                    f"{self._location} has {counted(group.count, self.noun, grouped=True)} of "
                    f"{group.task:.200}, such as {quoted(group.first_id)}, that this code "
                    f"could not use: {misfit.reason}"
                )
                yield Finding("note", misfit.name, self.queue, text)
        if reason := self.refusal or (self.unreadable and "they cannot be decrypted or decoded"):
            text = f"{self.noun}s in {self._location} are not checked: {reason}"
            yield Finding("note", "jobs", self.queue, text)
