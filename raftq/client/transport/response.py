"""A future that resumes its waiting task in the same event loop iteration that read the response.

Consumers' long polls use it, to save one iteration of latency for each delivery.
"""

import asyncio
from collections.abc import Callable
from contextvars import Context
from typing import Any, Self

from raftq.base.wire.frames import Frame


class PromptResponse(asyncio.Future[Frame]):
    """A future whose result resumes the waiting task at once, ahead of all that the loop has scheduled.

    The task then runs inside the socket's callback, so it must be one of the client's own: an
    application's task could block there, or raise an exception that closes the connection.
    """

    _resume: tuple[Callable[[Any], object], Context] | None = None

    def add_done_callback(self, callback: Callable[[Self], object], /, *, context: Context | None = None) -> None:
        if context is not None:  # A task passes its own.
            self._resume = callback, context
        super().add_done_callback(callback, context=context)

    def set_result(self, result: Any, /) -> None:
        resume, self._resume = self._resume, None
        if resume is None or asyncio.current_task(self.get_loop()) is not None:
            super().set_result(result)  # One task cannot run inside another.
            return
        callback, context = resume
        self.remove_done_callback(callback)
        super().set_result(result)
        context.run(callback, self)
