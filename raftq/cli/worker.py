"""`raftq worker`: call a Python function for each message."""

import logging
import sys
import traceback
from dataclasses import asdict
from importlib import import_module
from operator import attrgetter
from pathlib import Path
from typing import Annotated

import typer

from raftq.cli.connect import advised, client_options
from raftq.cli.options import (
    DEFAULT_SUBSCRIPTION,
    DEFAULT_TIMEOUT,
    DEFAULT_URL,
    DURATION,
    JsonOption,
    Servers,
    SubscriptionOption,
    TimeoutOption,
    UrlOption,
)
from raftq.cli.output import escape_controls, print_json, print_text
from raftq.env.signals import survive_hangup
from raftq.errors import InvalidArgument
from raftq.worker import Worker
from raftq.worker.handlers import Handler

HandlerArgument = Annotated[
    str,
    typer.Argument(
        metavar="MODULE:FUNCTION",
        help="A sync or async function that takes a message. The current directory is searched first.",
    ),
]
QueueOption = Annotated[str, typer.Option("--queue", "-q", help="The queue to consume.")]
ConcurrencyOption = Annotated[
    int, typer.Option("--concurrency", "-c", help="Handlers that run at once (1 to 1000).")
]
BackoffOption = Annotated[
    float | None,
    typer.Option(
        help="Delay before the first retry; it doubles. Default: the queue's backoff, or 1s.",
        **DURATION,
    ),
]
MaxBackoffOption = Annotated[float, typer.Option(help="Longest delay before a retry.", **DURATION)]
ShutdownOption = Annotated[
    float, typer.Option(help="Time that running handlers get after SIGTERM.", **DURATION)
]
HandlingOption = Annotated[
    float | None, typer.Option(help="Nack a message whose handler takes longer.", **DURATION)
]
VisibilityOption = Annotated[
    float | None,
    typer.Option(
        help="Time until an unreachable worker's messages are redelivered. Default: the queue's.",
        **DURATION,
    ),
]
PrefetchOption = Annotated[
    int | None, typer.Option(help="Most unacknowledged messages. Default: sized automatically.")
]


def worker(
    handler: HandlerArgument,
    *,
    queue: QueueOption,
    concurrency: ConcurrencyOption = 1,
    subscription: SubscriptionOption = DEFAULT_SUBSCRIPTION,
    backoff: BackoffOption = None,
    max_backoff: MaxBackoffOption = 300.0,
    shutdown_timeout: ShutdownOption = 25.0,
    max_handling_time: HandlingOption = None,
    visibility_timeout: VisibilityOption = None,
    prefetch: PrefetchOption = None,
    url: UrlOption = DEFAULT_URL,
    timeout: TimeoutOption = DEFAULT_TIMEOUT,
    json: JsonOption = False,
) -> None:
    """Call a Python function for each message of a queue.

    A message is acknowledged when the function returns, and retried with back-off when it raises.
    Messages with the same key are handled one at a time. The worker reconnects without limit.

    SIGTERM or Ctrl-C lets running handlers finish; a second signal does not wait for them. The exit
    status is 1 if a handler was abandoned.

    ```
    raftq worker tasks:resize --queue pictures --concurrency 8
    raftq worker shop.mail:send --queue mails --backoff 10s --shutdown-timeout 2m
    ```
    """
    survive_hangup()
    running = Worker(
        load_handler(handler),
        queue,
        concurrency=concurrency,
        subscription=subscription,
        backoff=backoff,
        max_backoff=max_backoff,
        shutdown_timeout=shutdown_timeout,
        max_handling_time=max_handling_time,
        visibility_timeout=visibility_timeout,
        prefetch=prefetch,
        **client_options(Servers(url, timeout)),
    )
    # This does nothing if the handler's module has configured logging.
    output = logging.StreamHandler()
    output.setFormatter(_EscapingFormatter("%(asctime)s %(levelname)s %(name)s: %(message)s"))
    logging.basicConfig(level=logging.INFO, handlers=[output])
    with advised():
        running.run()
    counts = asdict(running.stats)
    if json:
        print_json(counts)
    else:
        print_text(", ".join(f"{count} {name}" for name, count in counts.items()))
    if running.stats.abandoned:
        raise typer.Exit(1)


class _EscapingFormatter(logging.Formatter):
    """Exceptions often quote a message's body."""

    def format(self, record: logging.LogRecord) -> str:
        return escape_controls(super().format(record), keep="\n\t")


def load_handler(text: str) -> Handler:
    """Import `package.module:function` or `path/to/file.py:function`."""
    name, _, function = (part.strip() for part in text.rpartition(":"))
    if not name or not function:
        raise typer.BadParameter(f"expected MODULE:FUNCTION, such as tasks:resize, not {text!r}")
    sys.path.insert(0, str(Path.cwd()))
    if name.endswith(".py"):
        path = Path(name).expanduser().absolute()
        sys.path.insert(0, str(path.parent))
        name = path.stem
    try:
        module = import_module(name)
    except Exception as error:
        if not (isinstance(error, ModuleNotFoundError) and f"{name}.".startswith(f"{error.name}.")):
            sys.stderr.write(escape_controls(traceback.format_exc(), keep="\n"))
        raise InvalidArgument(f"cannot import {name!r} from {sys.path[0]}: {error}") from error
    try:
        handler: Handler = attrgetter(function)(module)
    except AttributeError:
        raise InvalidArgument(f"{module!r} has no function {function!r}") from None
    return handler
