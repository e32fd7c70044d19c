"""The public `Batch`, which collects calls and sends them together."""

from collections.abc import Callable, Sequence
from typing import Any, Final, ParamSpec, Self

from raftq.base.call_errors import combined_error
from raftq.base.text.parsing import shown
from raftq.errors import InvalidArgument, MessageTooLarge, RaftqError
from raftq.jobs.core.task_queues import OutgoingCall
from raftq.jobs.definitions import TaskRegistry
from raftq.jobs.job import Job, JobBackend, JobTracker
from raftq.jobs.task import Task

Arguments = ParamSpec("Arguments")

_NAMED_MAX: Final = 10


class Batch:
    """Calls that are sent when their `with` or `async with` block ends. `Jobs.batch` returns it.

    After an exception in the block, nothing is sent. Sending is not atomic: if it raises a
    `RaftqError`, `failed` has the positions of the unconfirmed calls, counted from 0, and `outcome`
    says whether any of those may be stored.

    Attributes:
        jobs: After the block, the job of each confirmed call, in the order of `add`.
    """

    def __init__(self, tasks: TaskRegistry, backend: Callable[[], JobBackend]) -> None:
        self.jobs: list[Job[Any]] = []
        self._tasks = tasks
        self._backend = backend
        self._size_checker: JobBackend | None = None
        """The backend at the first `add`. Finding it reads the environment, which is slow."""
        self._calls: list[OutgoingCall] = []
        self._is_open = False
        self._is_used = False
        self._refusal: MessageTooLarge | None = None

    def add(self, task: Task[Arguments, Any], /, *args: Arguments.args, **kwargs: Arguments.kwargs) -> None:
        """Check and encode a call. Later changes to its arguments have no effect.

        It waits only if the call seems too large, for at most two seconds, to confirm the limit.

        Args:
            task: A task of the same `Jobs`, or the result of its `using`.
            *args: The task's positional arguments.
            **kwargs: Its keyword arguments.

        Raises:
            InvalidCall: As for `Task.enqueue`.
            MessageTooLarge: The call exceeds the `max_message_bytes` of its queue.
            InvalidArgument: It is not such a task, or this is outside the block.
        """
        if not self._is_open:
            raise InvalidArgument("add calls inside the block: `with jobs.batch() as batch:`")
        if not isinstance(task, Task) or task._tasks is not self._tasks:  # noqa: SLF001
            raise InvalidArgument(f"a batch takes a task of its own `Jobs`, and then the arguments, not {shown(task)}")
        outgoing = task._outgoing(args, kwargs)  # noqa: SLF001
        if self._size_checker is None:
            self._size_checker = self._backend()
        try:
            self._size_checker.check_size(outgoing)
        except MessageTooLarge as error:
            self._refusal = error
            raise
        self._calls.append(outgoing)

    def __enter__(self) -> Self:
        if self._is_used:
            raise InvalidArgument("a batch is used once; call `jobs.batch()` for another")
        self._is_open = self._is_used = True
        return self

    def __exit__(self, error_type: type[BaseException] | None, error: object = None, *_: object) -> None:
        calls = self._close(error)
        if calls and error_type is None:
            backend = self._backend()
            self._finish(calls, backend.run(backend.send_many(calls)), backend)

    async def __aenter__(self) -> Self:
        return self.__enter__()

    async def __aexit__(self, error_type: type[BaseException] | None, error: object = None, *_: object) -> None:
        calls = self._close(error)
        if calls and error_type is None:
            backend = self._backend()
            self._finish(calls, await backend.run_async(backend.send_many(calls)), backend)

    def _close(self, error: object) -> list[OutgoingCall]:
        self._is_open = False
        calls, self._calls = self._calls, []
        if self._refusal is not None and error is self._refusal:
            # An empty `failed` would tell the application that every call is stored.
            self._refusal.failed = tuple(range(len(calls) + 1))
        return calls

    def _finish(
        self, calls: list[OutgoingCall], results: Sequence[JobTracker | RaftqError], backend: JobBackend
    ) -> None:
        errors: dict[int, RaftqError] = {}
        for position, result in enumerate(results):
            if isinstance(result, RaftqError):
                errors[position] = result
            else:
                self.jobs.append(Job(result, backend, self._tasks))
        if errors:
            raise _unconfirmed(calls, errors) from errors[min(errors)]


def _unconfirmed(calls: list[OutgoingCall], errors: dict[int, RaftqError]) -> RaftqError:
    """Build one error for the batch, of the first error's type. It omits arguments, which may be secret."""
    positions = tuple(errors)
    whole = combined_error(list(dict.fromkeys(errors.values())))
    names = [f"{position} ({calls[position].call.task})" for position in positions[:_NAMED_MAX]]
    if len(positions) > _NAMED_MAX:
        names.append("and the others in `failed`")
    return type(whole)(
        f"{whole}. Unconfirmed calls of the batch, {len(errors)} of {len(calls)}: {', '.join(names)}",
        outcome=whole.outcome,
        retry_after=whole.retry_after,
        failed=positions,
    )
