"""The `raftq` command. `registry` lists the commands, and `main` turns errors into an exit status.

    messages/     send, receive, tail, dead, job, worker
    queues/       queue, top, standbys
    servers/      node, dev, gateway
    cluster/      status, scaling and disaster recovery
    security/     user, quota, usage, tls
    logs/         log, audit, analyze, export, replay
    backup/       backup, archive
    framework/    shared options, output, progress, connecting, secrets
    bench/, demo, federation, mirror, simulate   the commands of those names
    demo_clients  the demo's producer and consumers

Rules
1. Standard output holds only the result; with `--json` that is one object, or one per line for a
   list. Progress, logs and errors go to standard error.
2. An error is one line: its name, what happened, what to do, and whether the request may have been
   applied; with `--json` it is an object. Exit status: 0 success, 1 failure, 2 usage error.
3. The library can do everything that a command does; a command only calls it and prints.
4. Only the command that runs is imported. A server or worker imports all that it needs before it
   serves: a later import would stall its event loop, and could read files of a newer version.
"""

import gc
import os
import signal
import sys

_INTERRUPTED = 130
_TERMINATED = 143


def main() -> None:
    """Run the command that the process was started with."""
    # Ctrl-C during the imports exits silently: there is nothing to clean up yet.
    if ours := signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, lambda *_: os._exit(_INTERRUPTED))
    if os.getpid() == 1:  # A container's first process gets only the signals that it handles.
        signal.signal(signal.SIGTERM, lambda *_: os._exit(_TERMINATED))
    from raftq.base.platforms import exit_unless_posix  # noqa: PLC0415 - after the signal handlers.

    exit_unless_posix("the raftq command")
    # The image's entry point blocks both, so that they wait for these handlers instead of being dropped.
    signal.pthread_sigmask(signal.SIG_UNBLOCK, (signal.SIGTERM, signal.SIGINT))
    gc.disable()  # Imports leave little garbage. Freezing them also spares the collection at exit.
    # Imported here, after the signal handlers are installed.
    from raftq.cli.main import run  # noqa: PLC0415
    from raftq.cli.registry import preload  # noqa: PLC0415

    preload(sys.argv[1:])
    gc.freeze()
    gc.enable()
    if ours:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        run()
    except KeyboardInterrupt:
        raise SystemExit(_INTERRUPTED) from None
