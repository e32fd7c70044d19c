"""The `Worker`, which calls a handler function for each message of one or more queues.

`raftq worker`, `Jobs` and the Django backend all run on it. The *client's thread* is the background thread whose
event loop does all I/O with the cluster, so that a busy handler cannot delay acks or visibility extensions.

    worker       the public class: its options, threads and event loop
    dispatch     on the client's thread: starts handlers, acks, nacks and shuts down
                 (`raftq.client.consuming.scheduler` decides what starts)
    handlers     on the application's threads or event loop: calls the function
    hooks        middleware, `on_start` and `on_stop`
    threads      the threads of plain handlers
    async_steps  the async parts of a job that runs on a thread
    main_thread  gives the main thread to the handler of a process with one slot
    jobs         options for single jobs, and the hook that stores their results
    retries      the pause before the next attempt, and the limit on attempts
    failures     logs failures, and reports them to error trackers
    soft_limits  interrupts a job at its soft time limit
    burst        decides when a worker with `burst` stops
    loading      imports a handler or a hook by name
    new_subscription  warns that a command creates a subscription
    flags        parses the text of command-line flags
    logs         escapes the text of exceptions
    locations    the line of the application's code at which a job has failed
    health       counts of jobs, and the rules of liveness and readiness
    admin        serves them over HTTP
    notifying    readiness and heartbeats for systemd

Aborts and progress:

    control      what a running task shares with its worker
    monitoring   on the client's thread: stops and cancels aborted jobs
    progress     paces the writes of one attempt's reports
    relay        the control of a job in a handler process
    loss_relay   tells a handler process that its message is lost

Recurring messages:

    schedule     the public class: when a message is due, and what it contains
    timing       computes when a schedule fires
    grants       checks an action's grants before its first write
    ticks        which tick (scheduled run) to send next
    schedule_records  claims and confirms ticks in the cluster's record of their schedule
    past_ticks   finds the ticks that no record has
    legacy       reads the notes of schedules that earlier releases have written
    recurring    on the client's thread: checks the queue and the clock, and sends
    tick_filter  warns if the worker's own filter drops them

With `--reload`:

    reloading    restarts the worker in a child process
    source_files notices changes of the application's files

With `processes`, the worker keeps the connections and the messages, and only handlers run elsewhere:

    pool         assigns messages to processes, restarts them, and decides which message is at fault
    process      the worker's end of one handler process
    child        the program of a handler process
    recycling    `max_tasks` and `max_memory`
    channel      what the two send each other

Ending, whatever a handler is doing:

    shutdown     stop signals, and the deadlines that follow them
    forks        default signal handling for a handler's forked children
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
