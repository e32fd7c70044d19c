"""Validates what `@jobs.task` declares, and keeps the registry of an application's tasks.

A `TaskDefinition` is one task with its options. The `TaskRegistry` looks tasks up by name, and derives from them
which queues the application uses and with which options to create them.
"""

import inspect
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from difflib import get_close_matches
from functools import cached_property
from types import NoneType
from typing import Any, Final

from msgspec.structs import replace

import raftq.worker
from raftq import MessageStatus
from raftq.base.endings import REJECTED
from raftq.base.limits import SECOND
from raftq.base.text.parsing import Duration, duration_us, shown
from raftq.errors import InvalidArgument, InvalidCall
from raftq.jobs.calls.format import EXPIRES, PRIORITY_MAX, Call, argument_names, encode, scoped_dedup_id
from raftq.jobs.calls.log_names import APPLICATION_LOGS, FLOWS_QUEUE
from raftq.jobs.core.app_settings import RESULTS_LOG, Settings
from raftq.jobs.core.binding import result_hint
from raftq.jobs.core.call_verdicts import CallVerdict, judge_call, misfit_before_call
from raftq.jobs.core.id_templates import arguments_in, determines
from raftq.jobs.core.task_options import DeclaredTask
from raftq.jobs.core.task_queues import OutgoingCall
from raftq.jobs.core.typed_calls import fill_template, types_digest, write_arguments
from raftq.jobs.core.workload import QueueUse, TaskSchedule, new_queue
from raftq.jobs.values.hints import ANY, TypeHint
from raftq.jobs.values.value_free import with_value_free
from raftq.worker.loading import signature_of

_NAME_LENGTH_MAX: Final = 200
KEEP_RESULT: Final = "keep_result"
_MAIN_MODULES: Final = ("__main__", "__mp_main__")


@dataclass(frozen=True, kw_only=True)
class OnFailure:
    """The task to enqueue when another's job is dead-lettered. `outgoing` builds the call, honoring `using`."""

    task: "TaskDefinition"
    queue_name: str
    outgoing: Callable[[tuple[Any, ...], dict[str, Any], "TaskDefinition | None"], OutgoingCall]


@dataclass(frozen=True, kw_only=True, eq=False)
class TaskDefinition(DeclaredTask):
    """A task of `Jobs`, which documents the fields. `timing` has the arguments of its `Schedule`, if any."""

    reject_on: tuple[type[BaseException], ...]
    keep_result: bool
    timing: dict[str, Any]
    unique: Any = None
    expires: float | None = None
    on_failure: OnFailure | None = None
    is_remote: bool = False  # Another service runs it, so its code is not here.

    def check(self, settings: Settings) -> None:
        """Validate the task's queue, priority, templates and schedule. Raises: InvalidArgument, InvalidQueueName."""
        settings.check_key_name(self.queue_name)
        if self.queue_name == RESULTS_LOG:
            raise InvalidArgument(f"the queue {RESULTS_LOG!r} is the log of results; use another")
        if self.queue_name in APPLICATION_LOGS:
            raise InvalidArgument(f"the queue {self.queue_name!r} is a log of raftq; use another")
        if self.queue_name == FLOWS_QUEUE:
            raise InvalidArgument(f"the queue {FLOWS_QUEUE!r} holds the plans of flows; use another")
        check_priority(self.priority)
        self.check_templates()
        self._check_unique()
        self.schedule(settings)

    def _check_template(self, template: object, name: str) -> None:
        super()._check_template(template, name)
        if self.is_remote and any(field.isdecimal() for field in arguments_in(template, name)):
            raise InvalidArgument(f'a remote task takes only keywords, so its {name} names them, as in "{{order}}"')

    def _check_unique(self) -> None:
        if self.unique is None:
            return
        self._check_template(self.unique, "unique")
        if self.options.dedup_id is not None:
            raise InvalidArgument("give unique or dedup_id, not both: dedup_id also drops the calls after a run")
        if self.expires is not None:
            raise InvalidArgument("give unique or expires, not both: the absorbed calls would expire with their job")
        if self.timing:
            raise InvalidArgument("a task with a schedule cannot be unique; to keep ticks from piling up, use expires")

    @property
    def needs_dedup_window(self) -> bool:
        return self.unique is not None or super().needs_dedup_window

    def unique_id(self, queue_name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> str | None:
        """Return the hash that is equal for calls which may share one unique job. Raises: InvalidArgument."""
        value = self._render(self.unique, "unique", args, kwargs)
        if value is None:
            return None
        return scoped_dedup_id(value, queue_name=queue_name, task_name=self.name)

    @cached_property
    def call_options(self) -> dict[str, Any] | None:
        """The options that are sent with each call, so that the sender's `keep_result` binds every worker."""
        options = self.options.for_worker()
        if self.keep_result:
            options[KEEP_RESULT] = True
        if self.expires is not None:
            options[EXPIRES] = self.expires
        return options or None

    @cached_property
    def declares_value(self) -> bool:
        """Whether the function's annotation says that it returns something."""
        try:
            signature = signature_of(self.function, follow_wrapped=True)
        except ValueError:  # Some built-in functions have none.
            return False
        return signature.return_annotation not in (signature.empty, None, NoneType, "None")

    @cached_property
    def returns(self) -> TypeHint:
        return result_hint(self.function)

    def has_spent_attempts(self, status: MessageStatus) -> bool:
        """Whether a worker seems to have rejected a job for the task's `delivery_limit`, and not for its error."""
        limit = self.options.delivery_limit
        if status.reason != REJECTED or not limit or status.delivery_count < limit:
            return False
        error_class = status.error.partition(":")[0]
        return error_class not in _names_with_subclasses(self.reject_on)

    def call_with(self, args: Sequence[Any], kwargs: dict[str, Any]) -> Call:
        """Refuse a positional argument of a remote task, which would have no name. Raises: InvalidCall."""
        if self.is_remote and args:
            problem = f"{self.name} is remote, so pass its arguments by keyword, as in enqueue(order=7)"
            raise with_value_free(InvalidCall(problem), problem)
        return super().call_with(args, kwargs)

    def by_keyword(self, args: Sequence[Any], kwargs: dict[str, Any]) -> dict[str, Any]:
        """Return all arguments of a call by name, for a remote `on_failure`. Raises: InvalidCall."""
        names = argument_names(self.call_with(args, kwargs))
        if len(names) < len(args):
            problem = f"a remote task takes keywords, and not every argument of {self.name} has a certain name"
            problem += "; pass them by keyword"
            raise with_value_free(InvalidCall(problem), problem)
        return dict(zip(names, args, strict=True)) | kwargs

    def types_digest(self, call: Call) -> str:
        """Return a digest of the types that this version of the task gives the call's arguments."""
        return types_digest(self.function, len(call.args), tuple(call.kwargs))

    def written(self, call: Call, failed: "TaskDefinition | None") -> Call:
        """Return the call with JSON arguments, for its message. Raises: InvalidCall if no worker could run it."""
        # A misfit says why the function would refuse the arguments.
        if problem := misfit_before_call(self, call, may_lack_arguments=False):
            raise with_value_free(InvalidCall(problem), problem)
        functions = [] if self.is_remote else [self.function]
        if failed is not None:
            functions.append(failed.function)
            call = replace(call, annotated_by=failed.name)
        return write_arguments(call, functions, is_remote=self.is_remote)

    def _format(self, template: str, numbered: list[Any], named: dict[str, Any], arguments: list[Any]) -> str:
        return fill_template(template, numbered, named, arguments)

    def schedule(self, settings: Settings) -> TaskSchedule | None:
        """Build the task's schedule, or return None if it has none. Raises: InvalidArgument."""
        if not self.timing:
            return None
        if self.timing.keys() == {"catch_up"}:
            raise InvalidArgument("catch_up needs a schedule: give cron or every too")
        call = Call(task=self.name, priority=self.priority, options=self.call_options)
        if problem := misfit_before_call(self, call, may_lack_arguments=False):
            raise InvalidArgument(f"a schedule passes no arguments, but {problem}")
        schedule = raftq.worker.Schedule(
            self.name,
            queue=settings.queue(self.queue_name),
            body=encode(call),
            key=self.key(self.options.key, (), {}),
            **self.timing,
        )
        if self.expires is not None:
            schedule.expires_us = round(self.expires * SECOND)
        schedule.application, schedule.task = settings.queue_prefix, self.name
        return TaskSchedule(self.name, self.queue_name, self.priority, schedule)


class TaskRegistry:
    """The tasks of one `Jobs`, by name."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self._tasks: dict[str, TaskDefinition] = {}
        self._senders: dict[tuple[str, str], TaskDefinition] = {}
        """By queue and name: remote tasks (run by another service), and those that `using` sends to another queue."""
        self._given_keys: set[tuple[str, str]] = set()
        """The queue and name of each task to which `using` or another process has given a key."""

    def __iter__(self) -> Iterator[TaskDefinition]:
        return iter(list(self._tasks.values()))  # Another thread may be importing a module.

    def get(self, name: str) -> TaskDefinition | None:
        return self._tasks.get(name)

    def add(self, task: TaskDefinition) -> None:
        """Register a task. Raises: InvalidArgument if its name is taken: workers would run the wrong function."""
        known = self._tasks.get(task.name)
        if known is not None and not _is_declared_again(known.function, task.function):
            raise InvalidArgument("another task has this name; give one of them name=...")
        self._tasks[task.name] = task

    def add_sender(self, task: TaskDefinition, queue_name: str) -> None:
        """Note that the queue gets calls of the task, so that it is created to suit them."""
        self._senders[queue_name, task.name] = task

    def add_given_key(self, name: str, queue_name: str) -> None:
        """Note that the queue gets calls of this task with keys that are not declared here."""
        self._given_keys.add((queue_name, name))

    def others_with_keys(self, queue_name: str, name: str) -> list[str]:
        """Return the names of the queue's other tasks whose jobs can have keys."""
        names = {task.name for task in self._using(queue_name) if task.options.key}
        names.update(task for queue, task in list(self._given_keys) if queue == queue_name)
        return sorted(names - {name})

    def use_of(self, queue_name: str) -> QueueUse:
        """Return what is declared for a queue, also by remote tasks."""
        tasks = self._using(queue_name)
        schedules = filter(None, (task.schedule(self.settings) for task in self.on(queue_name)))
        return QueueUse(
            tasks=tasks,
            keyed=sorted({task.name for task in tasks if task.options.key}),
            dedup_seconds=max((each.schedule.min_dedup_window for each in schedules), default=0),
        )

    def is_remote(self, queue_name: str, name: str) -> bool:
        """Whether the application says that another service runs this task from this queue."""
        task = self._senders.get((queue_name, name))
        return task is not None and task.is_remote

    def has_one_value_per_key(self, queue_name: str, name: str) -> bool:
        """Whether the task's calls with one key are sure to have one `unique` value."""
        task = self.sender_of(queue_name, name)
        key = None if (queue_name, name) in self._given_keys else task.options.key
        return determines(key, task.unique)

    def _using(self, queue_name: str) -> list[TaskDefinition]:
        """Every task that sends to the queue, also a remote one."""
        senders = [task for (queue, _), task in list(self._senders.items()) if queue == queue_name]
        return self.on(queue_name) + senders

    def sender_of(self, queue_name: str, name: str) -> TaskDefinition:
        """The task that has made a call: the declared one, unless only a remote namesake uses this queue."""
        task = self.get(name)
        if task is None or (task.queue_name != queue_name and self.is_remote(queue_name, name)):
            return self._senders[queue_name, name]
        return task

    def named_queues(self) -> set[str]:
        """The queues that a task is declared for, also a remote one."""
        return {task.queue_name for task in [*self, *self._senders.values()]}

    def own_queues(self) -> set[str]:
        """The queues of the tasks that can run here, and those that `using` has named for them so far."""
        others = {queue for (queue, _), task in list(self._senders.items()) if not task.is_remote}
        remote = {task.queue_name for task in list(self._senders.values()) if task.is_remote}
        return {task.queue_name for task in self} | (others - remote)

    def declared_queues(self) -> set[str]:
        """Return the queues that the application's calls may go to."""
        names = self.named_queues().union(self.settings.queues)
        return names - {*APPLICATION_LOGS, FLOWS_QUEUE}

    def queues_with_results(self) -> set[str]:
        """Return the queues of the tasks that use the result log, also remote ones."""
        tasks = [*self, *self._senders.values()]
        return {task.queue_name for task in tasks if task.keep_result or task.unique is not None}

    def check_declared(self, queue_name: object) -> None:
        """Refuse an undeclared queue: a typo would create a queue without a worker. Raises: InvalidArgument."""
        declared = sorted(self.declared_queues())
        if queue_name not in declared:
            raise InvalidArgument(
                f"the queue {shown(queue_name)} is not declared; choose from {', '.join(declared)}, "
                "or declare it with a task's queue= or in Jobs(queues=...)"
            )

    def on(self, queue_name: str) -> list[TaskDefinition]:
        return [task for task in self if task.queue_name == queue_name]

    def sent_to(self, queue_name: str) -> list[TaskDefinition]:
        """The queue's own tasks, and those that `using` has named it for so far."""
        return [task for task in self if task.queue_name == queue_name or (queue_name, task.name) in self._senders]

    def why_unknown(self, name: str) -> str:
        """Explain an unknown task name. One common cause is a module that is imported under two names."""
        function_name = name.rpartition(".")[2]
        similar = [task.name for task in self if task.name.rpartition(".")[2] == function_name]
        advice = "deploy the code that has it"
        if similar:
            advice += f", or if it is {similar[0]!r}, import its module under the same name everywhere"
        elif close := get_close_matches(name[:_NAME_LENGTH_MAX], list(self._tasks), cutoff=0.85):
            advice = f"did you mean {close[0]!r}? Otherwise {advice}"
        return f"{name[:_NAME_LENGTH_MAX]!r} is not declared in this worker; {advice}"

    def judge(self, call: Call, is_encrypted: Callable[[], bool] = lambda: False) -> CallVerdict:
        """Return what a worker does with a known task's call."""
        task = self._tasks[call.task]
        failed = self.get(call.annotated_by or "")
        annotated = [task.function] if failed is None else [task.function, failed.function]
        return judge_call(task, call, annotated=annotated, is_encrypted=is_encrypted)

    def read(self, call: Call) -> Call:
        """Return a known task's call with the arguments that its sender meant. Raises: InvalidCall."""
        return self.judge(call).accepted_call()

    def returns_of(self, name: str) -> TypeHint:
        """Return the annotation by which this process reads a task's results."""
        task = self.get(name)
        return ANY if task is None else task.returns

    def keeps_result(self, call: Call) -> bool:
        task = self.get(call.task)
        return promises_result(call) or (task is not None and task.keep_result)

    def new_queue(self, settings: Settings, queue_name: str) -> dict[str, Any]:
        """The options to create a queue with, so that it can do what its tasks declare."""
        if queue_name == FLOWS_QUEUE:
            return settings.new_flows_queue(has_encrypted_sibling=False)
        return new_queue(settings, queue_name, self.use_of(queue_name))


def _names_with_subclasses(classes: Sequence[type]) -> Iterator[str]:
    for each in classes:
        yield each.__name__
        yield from _names_with_subclasses(each.__subclasses__())


def promises_result(call: Call) -> bool:
    return bool((call.options or {}).get(KEEP_RESULT))


def task_name(function: Callable[..., Any], given: str | None) -> str:
    """Return the task's name. Raises: InvalidArgument unless the name is the same in every process."""
    if not callable(function) or not isinstance(function, Hashable):
        raise InvalidArgument(f"a task is a function, not {shown(function)}; pass options by keyword")
    name = given
    if name is None:
        module = getattr(function, "__module__", None)
        own_name = getattr(function, "__qualname__", "<lambda>")
        if module is None or module in _MAIN_MODULES or own_name.endswith("<lambda>"):
            raise InvalidArgument(
                f"a worker could not find {function!r} by its name. Define it with `def` in a "
                'module that is imported, or give it one: @jobs.task(name="...")'
            )
        name = f"{module}.{own_name}"
    if not isinstance(name, str) or not 0 < len(name) <= _NAME_LENGTH_MAX or not name.isprintable():
        raise InvalidArgument(f"a task's name is 1 to {_NAME_LENGTH_MAX} printable characters, not {shown(name)}")
    return name


def check_function(function: Callable[..., Any]) -> None:
    """Refuse a generator function. Raises: InvalidArgument."""
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise InvalidArgument("a task cannot be a generator: remove its `yield`")


def check_priority(priority: object) -> None:
    """Refuse a priority that is not a whole number in range. Raises: InvalidArgument."""
    is_number = isinstance(priority, int) and not isinstance(priority, bool)
    if not is_number or priority not in range(-PRIORITY_MAX, PRIORITY_MAX + 1):
        raise InvalidArgument(f"priority is -{PRIORITY_MAX} to {PRIORITY_MAX}, not {shown(priority)}")


def expiry_seconds(given: Duration | None) -> float | None:
    """Read `expires`. Raises: InvalidArgument."""
    if given is None:
        return None
    micros = duration_us(given, "expires")
    if not micros:
        raise InvalidArgument("expires is above 0 seconds, or None for no expiry")
    return micros / SECOND


def remote_function(name: str) -> Callable[..., Any]:
    """Return a placeholder for the code of a remote task. It takes any arguments, and refuses to run."""

    def remote(*_args: Any, **_kwargs: Any) -> Any:
        raise InvalidCall(f"the task {name!r} is remote, so it cannot run here; call its `enqueue`")

    return remote


def exception_classes(given: object) -> tuple[type[BaseException], ...]:
    """Read `reject_on`. Raises: InvalidArgument."""
    classes = tuple(given) if isinstance(given, (tuple, list, set)) else (given,)
    for each in classes:
        if not (isinstance(each, type) and issubclass(each, BaseException)):
            raise InvalidArgument(f"reject_on has classes of exceptions, not {shown(each)}")
    return classes


def _is_declared_again(known: Callable[..., Any], new: Callable[..., Any]) -> bool:
    """Return whether both are one function, from a module that was reloaded or imported under two names.

    Closures of the same code do not count, because their variables may differ.
    """
    known_code = getattr(inspect.unwrap(known), "__code__", None)
    new_code = getattr(inspect.unwrap(new), "__code__", None)
    if known_code is None or new_code is None or known_code is new_code:
        return False
    is_same_file: bool = known_code.co_filename == new_code.co_filename
    is_same_name: bool = known_code.co_qualname == new_code.co_qualname
    return is_same_file and is_same_name and new_code.co_name != "<lambda>"
