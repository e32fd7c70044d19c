"""`raftq worker`: run an application's tasks, or call a Python function for each message."""

import sys
from collections.abc import Callable
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import typer

from raftq.base.env.service_manager import ServiceManager
from raftq.base.env.service_output import buffer_output
from raftq.base.env.signals import survive_hangup
from raftq.base.filters.text import parse_filter_flags
from raftq.base.systemd_journal import prioritize_unhandled
from raftq.cli.framework.connect import advised, client_options, cluster_logins, note_default_cluster
from raftq.cli.framework.declaration import is_on_command_line
from raftq.cli.framework.output import print_json, print_text
from raftq.cli.framework.shared_options import (
    DEFAULT_SERVERS,
    DEFAULT_SUBSCRIPTION,
    DURATION,
    SIZE,
    FilterOption,
    JsonOption,
    ServerOptions,
    SubscriptionOption,
)
from raftq.errors import InvalidArgument
from raftq.worker import Worker
from raftq.worker.dispatch import WorkerStats
from raftq.worker.flags import BadFlag, parse_function, parse_schedules
from raftq.worker.loading import NamedHandler, import_named
from raftq.worker.reloading import WorkerReloader, follow_reloader
from raftq.worker.source_files import changed_sources, source_directories
from raftq.worker.worker_log import choose_json, log, log_to_stderr

HandlerArgument = Annotated[
    str | None,
    typer.Argument(
        metavar="MODULE:FUNCTION",
        help="A sync or async function that takes a message. The current directory is searched first.",
    ),
]
AppOption = Annotated[
    str | None,
    typer.Option(
        metavar="MODULE:NAME",
        help="Run the tasks of this raftq.jobs.Jobs, in place of a function. A module with only one needs no NAME.",
    ),
]
QueueOption = Annotated[
    list[str] | None,
    typer.Option(
        "--queue",
        "-q",
        help=(
            "The queue to consume. For several, repeat it or use commas. With --app, the default is those of all tasks."
        ),
    ),
]
BurstOption = Annotated[bool, typer.Option("--burst", help="Exit once nothing in the queues is ready or running.")]
NameOption = Annotated[
    str | None,
    typer.Option(help="How `raftq queue consumers` shows this worker. By default its program, host and pid."),
]
CheckOption = Annotated[
    bool,
    typer.Option(
        "--check",
        help="With --app: only tell whether the code fits the cluster and its waiting jobs. Exit status 1 if not.",
    ),
]
ReloadOption = Annotated[bool, typer.Option("--reload", help="For development: restart when a Python file changes.")]
ProcessesOption = Annotated[
    int | None,
    typer.Option(help="Run the handlers in this many child processes, and restart those that die. Default: none."),
]
MaxTasksOption = Annotated[int | None, typer.Option(help="With --processes: replace a process after this many jobs.")]
MaxMemoryOption = Annotated[
    int | None,
    typer.Option(help="With --processes: replace a process that uses more memory after a job, such as 500MB.", **SIZE),
]
ConcurrencyOption = Annotated[
    int, typer.Option("--concurrency", "-c", help="Handlers that run at once in each process (1 to 1000).")
]
BackoffOption = Annotated[
    float | None,
    typer.Option(help="Delay before the first retry; it doubles. Default: the queue's backoff, or 0.5s.", **DURATION),
]
MaxBackoffOption = Annotated[
    float | None,
    typer.Option(help="Longest delay before a retry. Default: 1m, or 5m if a backoff is named.", **DURATION),
]
ShutdownOption = Annotated[float, typer.Option(help="Time that running handlers get after SIGTERM.", **DURATION)]
HandlingOption = Annotated[
    float | None,
    typer.Option(
        help="Nack a message whose handler takes longer; with --processes, kill it. Default: the queue's.", **DURATION
    ),
]
VisibilityOption = Annotated[
    float | None,
    typer.Option(help="Time until an unreachable worker's messages are redelivered. Default: the queue's.", **DURATION),
]
PrefetchOption = Annotated[
    int | None,
    typer.Option(
        help="Most unacknowledged messages per queue; 0 fetches only for free slots. Default: sized automatically."
    ),
]
FederationOption = Annotated[
    bool, typer.Option("--federation", help="Consume from the federation whose home cluster is --url.")
]
MiddlewareOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="MODULE:NAME",
        help=(
            "Takes a message and returns a context manager to enter around its handler. Repeat it for several, "
            "outermost first."
        ),
    ),
]
OnStartOption = Annotated[
    str | None, typer.Option(metavar="MODULE:NAME", help="Call this in each process before its first handler.")
]
OnStopOption = Annotated[
    str | None, typer.Option(metavar="MODULE:NAME", help="Call this in each process after its last handler.")
]
ScheduleOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="FIELDS",
        help=(
            "Send a recurring message. Give FIELD=VALUE pairs of name, queue, cron or every, timezone, body, key, "
            "priority and catch_up, quoted as in a shell (a JSON object or array needs no quotes); "
            "or MODULE:NAME of a raftq.Schedule or a list of them. Repeat it for several."
        ),
    ),
]
LogJsonOption = Annotated[
    bool, typer.Option("--log-json", help="Log JSON lines, unless the application configures logging.")
]
AdminOption = Annotated[
    str | None, typer.Option(metavar="HOST:PORT", help="Serve /health and /metrics here. Off by default.")
]


def worker(
    handler: HandlerArgument = None,
    *,
    context: typer.Context,
    app: AppOption = None,
    queue: QueueOption = None,
    name: NameOption = None,
    burst: BurstOption = False,
    check: CheckOption = False,
    reload: ReloadOption = False,
    concurrency: ConcurrencyOption = 1,
    processes: ProcessesOption = None,
    max_tasks: MaxTasksOption = None,
    max_memory: MaxMemoryOption = None,
    subscription: SubscriptionOption = DEFAULT_SUBSCRIPTION,
    filters: FilterOption = None,
    backoff: BackoffOption = None,
    max_backoff: MaxBackoffOption = None,
    shutdown_timeout: ShutdownOption = 25.0,
    max_handling_time: HandlingOption = None,
    visibility_timeout: VisibilityOption = None,
    prefetch: PrefetchOption = None,
    federation: FederationOption = False,
    middleware: MiddlewareOption = None,
    on_start: OnStartOption = None,
    on_stop: OnStopOption = None,
    schedule: ScheduleOption = None,
    admin_listen: AdminOption = None,
    log_json: LogJsonOption = False,
    servers: ServerOptions = DEFAULT_SERVERS,
    json: JsonOption = False,
) -> None:
    """Run tasks, or call a Python function for each message of some queues.

    A message is acknowledged when the function returns, and retried with back-off when it raises.
    Messages with the same key are handled one at a time. The worker reconnects without limit.

    SIGTERM or Ctrl-C lets running handlers finish; a second signal does not wait for them. The exit
    status is 1 if a handler was abandoned.

    ```
    raftq worker --app tasks:jobs --concurrency 8
    raftq worker --app tasks:jobs --check
    raftq worker --app tasks:jobs --reload
    raftq worker tasks:resize --queue pictures --concurrency 8
    raftq worker tasks:render --queue reports --queue invoices --processes 4 --max-handling-time 5m
    raftq worker shop.mail:send --queue mails --backoff 10s --shutdown-timeout 2m
    raftq worker tasks:run --queue jobs --schedule 'name=report queue=jobs cron="0 6 * * 1-5"'
    ```
    """
    names = [each.strip() for names in queue or () for each in names.split(",")]
    _check_work(handler, app, names, check=check, reload=reload)
    if reload and not follow_reloader():
        raise typer.Exit(_run_reloader(app or handler or "", log_json=log_json))
    service = ServiceManager.take_from_environment()  # Before the application is imported.
    if not check:
        _prepare_output(log_json=log_json)
    function = partial(_usage, parse_function, is_needed_here=processes is None)
    # With --app, the worker must see whether `on_start` is async, and imports the application anyway.
    start_hook = function if app is None else partial(function, is_needed_here=True)
    work = function(handler) if app is None else _load_app(app, servers, context)
    options: dict[str, Any] = dict(
        processes=processes, max_tasks=max_tasks, max_memory=max_memory, concurrency=concurrency,
        subscription=subscription, backoff=backoff, max_backoff=max_backoff,
        shutdown_timeout=shutdown_timeout, max_handling_time=max_handling_time,
        visibility_timeout=visibility_timeout, prefetch=prefetch, burst=burst,
        federation=federation, cluster_options=cluster_logins() if federation else None,
        middleware=[function(each) for each in middleware or ()],
        on_start=None if on_start is None else start_hook(on_start),
        on_stop=None if on_stop is None else function(on_stop),
        schedules=[each for text in schedule or () for each in _usage(parse_schedules, text)],
        admin_listen=admin_listen, filter=parse_filter_flags(filters), **({} if name is None else {"name": name}),
    )  # fmt: skip
    if app is None:
        note_default_cluster(servers)
        _run(Worker(work, names, **client_options(servers), **options), service, as_json=json)
    elif check:
        _run_check(work, names, options, as_json=json)
    else:
        _run(work.worker(names or None, **options), service, as_json=json)


def _run(running: Worker, service: ServiceManager, *, as_json: bool) -> None:
    log_to_stderr()
    with advised():
        report = partial(_print_stats, running.stats, as_json=as_json)
        running.run_as_command(report, is_raftq_command=True, service=service)
    if running.stats.abandoned:
        raise typer.Exit(1)


def _run_check(jobs: Any, queues: list[str], options: dict[str, Any], *, as_json: bool) -> None:
    from raftq.jobs.checking import output  # noqa: PLC0415 - a worker starts sooner without it.

    with advised(), output.showing_progress() as progress:
        report = jobs.check(queues or None, progress=progress, **options)
    report = output.for_cluster(report, jobs.settings.url)
    if as_json:
        print_json(output.report_json(report))
    else:
        for line in output.report_lines(report):
            print_text(line)
    if report.problems:
        raise typer.Exit(1)


def _run_reloader(name: str, *, log_json: bool) -> int:
    """Repeat this command in a child process. `name` is its MODULE or MODULE:NAME."""
    if log_json:
        choose_json()
    log_to_stderr()
    directories = source_directories(name.rsplit(":", 1)[0].strip())
    log.info("watching the Python files in %s", ", ".join(map(str, directories)))
    reloader = WorkerReloader([sys.executable, *sys.orig_argv[1:]], say=log.info)
    return reloader.run(changed_sources(directories))


def _prepare_output(*, log_json: bool) -> None:
    survive_hangup()
    buffer_output(as_json=log_json)
    prioritize_unhandled()
    if log_json:
        choose_json()


def _check_work(handler: str | None, app: str | None, queues: list[str], *, check: bool, reload: bool) -> None:
    """Check that the options name either a function and its queues, or an application.

    Raises: typer.BadParameter.
    """
    if check and app is None:
        raise typer.BadParameter("--check compares tasks with the cluster, so it needs --app")
    if check and reload:
        raise typer.BadParameter("give --check or --reload, not both")
    if (handler is None) == (app is None):
        raise typer.BadParameter("give either MODULE:FUNCTION and --queue, or --app MODULE:NAME")
    if app is None and not queues:
        raise typer.BadParameter("a function needs the option '--queue'; for the tasks of a raftq.jobs.Jobs, use --app")


def _load_app(name: str, servers: ServerOptions, context: typer.Context) -> Any:
    """Import the application that --app names, and apply --url and --timeout to it.

    Flags override the application's own settings, also for the jobs that its tasks enqueue.

    Raises: InvalidArgument.
    """
    from raftq.jobs import Jobs  # noqa: PLC0415 - a plain worker starts sooner without it.

    given, _, attribute = name.rpartition(":") if ":" in name else (name, "", "")
    if not given.strip():
        raise typer.BadParameter(f"--app is MODULE or MODULE:NAME, such as tasks:jobs, not {name!r}")
    module = _as_imported(given.strip())
    jobs: Any = NamedHandler(module, attribute.strip() or _only_app(module, Jobs)).load()
    if not isinstance(jobs, Jobs):
        raise InvalidArgument(f"--app names a raftq.jobs.Jobs, but {name} is {type(jobs).__name__}")
    jobs.app_module = module
    if jobs.settings.url is None or is_on_command_line(context, "url"):
        jobs.configure(servers.url)
        note_default_cluster(servers)
    if is_on_command_line(context, "timeout"):
        jobs.configure(timeout=servers.timeout)
    return jobs


def _only_app(module: str, kind: type) -> str:
    """The name of the module's one object of this kind. Raises: InvalidArgument."""
    # `isinstance` would resolve a lazy proxy, such as Django's settings.
    members = vars(import_named(module)).items()
    names = [*{id(each): name for name, each in members if issubclass(type(each), kind)}.values()]
    if not names:
        raise InvalidArgument(f"the module {module!r} has no raftq.jobs.Jobs; give --app the one with `jobs = Jobs()`")
    if len(names) > 1:
        choices = " or ".join(f"--app {module}:{name}" for name in names)
        raise InvalidArgument(f"the module {module!r} has several Jobs; use {choices}")
    return names[0]


def _as_imported(file: str) -> str:
    """Turn a file's path into the dotted name by which the application imports it, and extend `sys.path`.

    Tasks are named after their module, so the worker must use the same name as the code that sends them.
    """
    if not file.endswith(".py"):
        return file
    path = Path(file).expanduser().absolute()
    parts = [] if path.stem == "__init__" else [path.stem]
    root = path.parent
    while (root / "__init__.py").is_file() and root != root.parent:
        parts.insert(0, root.name)
        root = root.parent
    sys.path.insert(0, str(root))
    return ".".join(parts)


def _usage(parse: Callable[..., Any], text: str, **options: Any) -> Any:
    try:
        return parse(text, **options)
    except BadFlag as error:
        raise typer.BadParameter(str(error)) from None


def _print_stats(stats: WorkerStats, *, as_json: bool) -> None:
    counts = asdict(stats)
    if as_json:
        print_json(counts)
    else:
        print_text(", ".join(f"{count} {name}" for name, count in counts.items()))
