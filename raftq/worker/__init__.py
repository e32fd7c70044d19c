"""The `Worker`, which calls a handler function for each message of one or more queues.

`raftq worker`, `Jobs` and the Django backend all run on it. The *client's thread* is the background thread whose
event loop does all I/O with the cluster, so that a busy handler cannot delay acks or visibility extensions.

    worker       the public class: its options, threads and event loop
    dispatch     on the client's thread: starts handlers, acks, nacks and shuts down
                 (`raftq.client.consuming.scheduler` decides what starts)
    handlers     on the application's threads or event loop: calls the function
    hooks        middleware, `on_start` and `on_stop`
    main_thread  gives the main thread to the handler of a process with one slot
    jobs         options for single jobs, and the hook that stores their results
    retry_rules  the pause before the next attempt, and the limit on attempts
    soft_limits  interrupts a job at its soft time limit
    burst        decides when a worker with `burst` stops
    loading      imports a handler or a hook by name
    grants       checks an action's grants before its first write
    new_subscription  warns that a command creates a subscription
    flags        parses the text of command-line flags
    worker_log   the logger, and the records of failures for it and for error trackers
    health       counts of jobs, and liveness and readiness, also for systemd
    admin        serves them over HTTP

Aborts and progress:
    control      what a running task shares with its worker
    monitoring   on the client's thread: stops and cancels aborted jobs, and stores reports

Recurring messages:
    schedule     the public class: when a message is due, and what it contains
    timing       computes when a schedule fires
    recurring    on the client's thread: chooses the next tick (scheduled run), and sends it
    schedule_records  claims and confirms ticks in the cluster's record of their schedule
    past_ticks   finds the ticks that no record has
    legacy       reads the notes of schedules that earlier releases have written

With `--reload`:
    reloading    restarts the worker in a child process
    source_files notices changes of the application's files

With `processes`, the worker keeps the connections and the messages, and only handlers run elsewhere:
    pool         assigns messages to processes, restarts them, and decides which message is at fault
    handler_process  the worker's end of one handler process
    child        the program of a handler process
    channel      what the two send each other
    job_relay    keeps a job in a handler process in step with the worker

Ending, whatever a handler is doing:
    shutdown     stop signals, and the deadlines that follow them
    watchdog     a small process that kills what cannot end by itself
"""

import sys
from importlib import import_module
from typing import TYPE_CHECKING

from raftq.base.installation import require_own_client

require_own_client(__name__)

_MODULES = {"Schedule": "raftq.worker.schedule", "Worker": "raftq.worker.worker"}

if TYPE_CHECKING:
    from raftq.worker.schedule import Schedule
    from raftq.worker.worker import Worker
else:

    def __getattr__(name: str) -> object:
        """Import on first use, so that a process that only enqueues jobs loads no worker."""
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        if _MODULES[name] not in sys.modules:
            require_own_client(__name__)
        return getattr(import_module(_MODULES[name]), name)


__all__ = ["Schedule", "Worker"]


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
