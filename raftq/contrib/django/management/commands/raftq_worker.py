"""`manage.py raftq_worker`: runs a worker for the Django tasks of one backend, as `raftq worker` does for `Jobs`.

`--reload` finds changes with Django's reloader, which also watches templates.
`run_with_reloader` does not fit. It ends the worker in the middle of its tasks, misses the modules
that only handler processes import, and survives an error in the models only under `runserver`.
"""

import json
import logging
import signal
import sys
import threading
from argparse import ArgumentParser
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from django import db
from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import BaseCommand, CommandError, OutputWrapper
from django.utils import autoreload
from django.utils.module_loading import autodiscover_modules

from raftq.base.env.service_manager import ServiceManager
from raftq.base.env.service_output import buffer_output
from raftq.base.env.signals import survive_hangup
from raftq.base.env.stdio import prepare_streams
from raftq.base.env.threads import is_patched
from raftq.base.filters.text import parse_filter_flags
from raftq.base.ids import DEFAULT_SUBSCRIPTION
from raftq.base.platforms import is_posix, require_posix
from raftq.base.systemd_journal import is_journal, prioritize_unhandled, with_priority
from raftq.base.text.parsing import parse_duration
from raftq.contrib.django.backend import RaftqBackend, raftq_backends
from raftq.contrib.django.backend_options import read_schedules
from raftq.contrib.django.backend_queues import ProjectTasks
from raftq.contrib.django.declared import tasks_of
from raftq.contrib.django.deployment import DjangoDeployment
from raftq.contrib.django.task_handler import DatabaseHook, TaskHandler
from raftq.errors import InvalidArgument, RaftqError
from raftq.jobs.checking.assess import assess
from raftq.jobs.checking.gather import gather
from raftq.jobs.core.time_limits import require_main_thread, require_stoppable
from raftq.jobs.core.workload import Workload
from raftq.worker import Worker
from raftq.worker.dispatch import WorkerStats
from raftq.worker.flags import BadFlag, parse_function, parse_schedules
from raftq.worker.reloading import WorkerReloader, follow_reloader
from raftq.worker.soft_limits import can_interrupt_here
from raftq.worker.source_files import LIBRARY_DIRECTORIES
from raftq.worker.worker_log import choose_json

_DURATION: Final = {"metavar": "DURATION"}

_WORKER_FLAGS: Final[dict[str, tuple[str, dict[str, Any]]]] = {
    "processes": ("Run tasks in this many child processes. Default: none.", {"type": int}),
    "max_tasks": ("With --processes: replace a process after this many tasks.", {"type": int}),
    "max_memory": (
        "With --processes: replace a process that uses more memory after a task, such as 500MB.",
        {"metavar": "SIZE"},
    ),
    "subscription": ("The subscription to consume.", {}),
    "backoff": ("Delay before the first retry. Default: the queue's, or 0.5s.", _DURATION),
    "max_backoff": ("Longest delay before a retry. Default: 1m, or 5m if a backoff is named.", _DURATION),
    "shutdown_timeout": ("Time that running tasks get after SIGTERM. Default: 25s.", _DURATION),
    "max_handling_time": ("Fail a task that takes longer; with --processes, kill it.", _DURATION),
    "visibility_timeout": ("Time until an unreachable worker's tasks run elsewhere.", _DURATION),
    "admin_listen": ("Serve /health and /metrics here.", {"metavar": "HOST:PORT"}),
    "burst": ("Exit once no task is ready or running.", {"action": "store_true"}),
    "prefetch": ("Most unacknowledged tasks per queue; 0 fetches only for free slots.", {"type": int}),
}
"""Arguments of `Worker`, which has their defaults."""

_OPTION_FLAGS: Final[dict[str, tuple[str, dict[str, Any]]]] = {
    "url": ("The cluster's address.", {}),
    "name": ("How `raftq queue consumers` shows this worker.", {}),
    "timeout": ("How long to retry a request.", _DURATION),
    "tls_ca": ("The certificate authority to trust.", {"metavar": "FILE"}),
    "token_file": ("Log in with the token in this file.", {"metavar": "FILE"}),
    "federation": ("The URL is a federation's home cluster.", {"action": "store_true"}),
}
"""These replace the backend's `OPTIONS` of the same name."""


def run_reloader(say: Callable[[str], None]) -> int:
    """Run this command in a child process until a stop signal, and return its exit status."""
    watcher = autoreload.get_reloader()

    def before_start() -> None:
        _watch_project(watcher)
        autoreload.ensure_echo_on()

    reloader = WorkerReloader(autoreload.get_child_arguments(), say=say, before_start=before_start)
    return reloader.run(_changes(watcher))


def _changes(watcher: Any) -> Iterator[list[Path]]:
    changed: list[Path] = []

    def record(file_path: Path, **_: object) -> bool:
        changed.append(file_path)
        return True  # It keeps Django from ending this process.

    with suppress(Exception):  # The child reports it.
        autodiscover_modules("tasks")
    autoreload.autoreload_started.send_robust(sender=watcher)
    autoreload.file_changed.connect(record)
    _watch_project(watcher)
    for _ in watcher.tick():
        yield changed.copy()
        changed.clear()


def _watch_project(watcher: Any) -> None:
    """Add what the worker may import later. Django watches only what this process has imported."""
    root = Path(sys.path[0]).resolve()
    watcher.watch_dir(root, "*.py")
    packages = {path.parent for path in root.glob("*/*.py")}
    for directory in packages | {Path(app.path) for app in apps.get_app_configs()}:
        if LIBRARY_DIRECTORIES.isdisjoint(directory.parts):
            watcher.watch_dir(directory, "**/*.py")


class _ErrorOutput(OutputWrapper):
    """Marks its lines as errors for the journal. Django writes here why a command has failed."""

    def write(self, msg: str = "", *more: Any, **named: Any) -> None:
        text = with_priority(msg.removesuffix("\n"), logging.ERROR) if is_journal() else msg
        super().write(text, *more, **named)


class Command(BaseCommand):
    """The management command. Django finds this class by the name of its module."""

    help = "Run the tasks that are enqueued in raftq, until SIGTERM or Ctrl-C."

    def add_arguments(self, parser: ArgumentParser) -> None:
        add = parser.add_argument
        add("--backend", metavar="ALIAS", help='In TASKS. Default: the only one, or "default".')
        add("--queue", "-q", action="append", help="Repeat it or use commas. Default: all QUEUES.")
        add("--concurrency", "-c", type=int, default=1, help="Tasks at once in each process.")
        for name, (text, how) in (_WORKER_FLAGS | _OPTION_FLAGS).items():
            add(f"--{name.replace('_', '-')}", help=text, default=None, **how)
        named: dict[str, Any] = {"metavar": "MODULE:NAME"}
        add("--middleware", action="append", help="A context manager around each task.", **named)
        add("--on-start", help="Call this in each process before its first task.", **named)
        add("--on-stop", help="Call this in each process after its last task.", **named)
        add("--schedule", action="append", metavar="FIELDS", help="As for `raftq worker`.")
        add("--filter", dest="filters", action="append", help="As for `raftq worker`.")
        add("--check", action="store_true", help="Only tell whether the code fits the cluster.")
        add("--reload", action="store_true", help="For development: restart when code changes.")
        add("--log-json", action="store_true", help="Log JSON lines, unless LOGGING covers raftq.")
        add("--json", action="store_true", help="Print the final counts, or a check, as JSON.")

    def run_from_argv(self, argv: list[str]) -> None:
        """Set up buffered output first. The process belongs to the worker here, unlike under `call_command`."""
        if is_posix() and "--check" not in argv:
            prepare_streams()
            buffer_output(as_json="--log-json" in argv)
            self.stdout, self.stderr = OutputWrapper(sys.stdout), _ErrorOutput(sys.stderr)
            prioritize_unhandled()
        super().run_from_argv(argv)

    def execute(self, *args: Any, **flags: Any) -> Any:
        """Run the command, or with `--reload` its reloader. That skips the system checks, to outlive their errors."""
        if flags.get("reload") and flags.get("check"):
            raise CommandError("give --check or --reload, not both")
        if flags.get("reload") and is_posix() and not follow_reloader():
            if not self._called_from_command_line:
                raise CommandError("--reload works only on the command line")
            sys.exit(run_reloader(self.stderr.write))
        return super().execute(*args, **flags)

    def handle(self, **flags: Any) -> None:
        if flags["log_json"]:
            choose_json()
        # Under `call_command`, the process and its service belong to the caller.
        is_service = self._called_from_command_line and is_posix()
        service = ServiceManager.take_from_environment() if is_service else None
        try:
            require_posix("a raftq worker")
            if flags["check"]:
                self._check_deployment(flags)
                return
            with _exiting_on_signals():
                worker = _prepare(flags, owns_process=self._called_from_command_line)
            db.connections.close_all()  # Tasks open connections of their own.
            report = partial(self._report, worker.stats, as_json=flags["json"])
            worker.run_as_command(report, must_return=not self._called_from_command_line, service=service)
        except (RaftqError, ImproperlyConfigured, BadFlag) as error:
            raise CommandError(f"{type(error).__name__}: {error}") from error
        if worker.stats.abandoned:
            sys.exit(1)

    def _check_deployment(self, flags: dict[str, Any]) -> None:
        """Print the report of `--check`. Raises: CommandError if it has a problem."""
        from raftq.jobs.checking import output  # noqa: PLC0415 - a worker starts sooner without it.

        _, handler, deployment = _plan(flags, owns_process=True)
        if not flags["queue"]:
            deployment = replace(deployment, project_queues=_project_queues())
        # The outbox comes first, so that a row that is relayed meanwhile is not missed.
        outbox = deployment.read_outbox()
        thread = handler.backend.cluster.thread
        with output.showing_progress() as progress:
            facts = thread.run(gather(thread.client, deployment, progress))
        facts.backlogs += outbox
        report = output.for_cluster(assess(deployment, facts), deployment.settings.url)
        if flags["json"]:
            self.stdout.write(json.dumps(output.report_json(report)))
        else:
            self.stdout.write("\n".join(output.report_lines(report)))
        if report.problems:
            raise CommandError("this code does not fit the cluster")

    def _report(self, stats: WorkerStats, *, as_json: bool) -> None:
        counts = asdict(stats)
        text = ", ".join(f"{count} {name}" for name, count in counts.items())
        self.stdout.write(json.dumps(counts) if as_json else text)


class _WorkerSetup(NamedTuple):
    """A worker that has not started, its handler, and its description for `--check`."""

    worker: Worker
    handler: TaskHandler
    deployment: DjangoDeployment


def _plan(flags: dict[str, Any], *, owns_process: bool) -> _WorkerSetup:
    """Read the flags and the settings, and refuse what is wrong. It makes no request."""
    handler = TaskHandler(_alias(flags["backend"]), _given(flags, _OPTION_FLAGS))
    backend: RaftqBackend = handler.backend
    options, names = backend.settings, _queue_names(backend, flags["queue"])
    arguments = _given(flags, _WORKER_FLAGS)
    recurring = read_schedules(backend.alias, options)
    schedules = [each for text in flags["schedule"] or () for each in parse_schedules(text)]
    hook = partial(parse_function, is_needed_here=flags["processes"] is None)
    for name, text in _given(flags, ["on_start", "on_stop"]).items():
        arguments[name] = DatabaseHook(name, text)
    worker = Worker(
        handler,
        [options.queue(name) for name in names],
        url=options.url,
        concurrency=flags["concurrency"],
        filter=parse_filter_flags(flags["filters"]),
        federation=options.federation,
        cluster_options=options.cluster_options,
        middleware=[*map(hook, flags["middleware"] or ())],
        schedules=[*(each.schedule for each in recurring), *schedules],
        **arguments,
        **options.client,
    )
    project = ProjectTasks(backend.alias, options)
    project.import_all()
    # Describes this worker for the checks of its queues' options.
    work = Workload(
        queue_names=names,
        tasks=list(map(options.declaration, tasks_of(backend.alias))),
        schedules=recurring,
        use_of=project.use_of,
        may_get_own_key=project.may_get_own_key,
        max_handling_time=parse_duration(flags["max_handling_time"] or 0, "max_handling_time"),
        # Only a process can be stopped at its time limit.
        can_stop=lambda _: flags["processes"] is not None,
    )
    if not _runs_tasks_on_main_thread(flags, owns_process=owns_process):
        require_main_thread(work.tasks_on(*names))
    handler.work = work
    handler.is_burst = bool(flags["burst"])
    deployment = DjangoDeployment(
        settings=options,
        work=work,
        other_schedules=schedules,
        subscription=flags["subscription"] or DEFAULT_SUBSCRIPTION,
        alias=backend.alias,
        all_queues=_queue_names(backend, None),
    )
    return _WorkerSetup(worker, handler, deployment)


def _prepare(flags: dict[str, Any], *, owns_process: bool = False) -> Worker:
    """Return the worker, unless it could not do what the tasks declare. It creates its queues when it runs."""
    worker, _, deployment = _plan(flags, owns_process=owns_process)
    require_stoppable(deployment.work, deployment.settings)
    return worker


def _runs_tasks_on_main_thread(flags: dict[str, Any], *, owns_process: bool) -> bool:
    if flags["concurrency"] != 1 or is_patched():  # Patched by gevent.
        return False
    return flags["processes"] is not None or (owns_process and can_interrupt_here())


def _given(flags: dict[str, Any], names: Iterable[str]) -> dict[str, Any]:
    return {name: flags[name] for name in names if flags[name] is not None}


def _alias(wanted: str | None) -> str:
    aliases: list[str] = [each.alias for each in raftq_backends()]
    if not aliases:
        raise InvalidArgument('TASKS has no "BACKEND": "raftq.contrib.django.RaftqBackend"')
    alias = wanted or (aliases[0] if len(aliases) == 1 else "default")
    if alias not in aliases:
        raise InvalidArgument(f"{alias!r} is no raftq backend; give --backend one of {aliases}")
    return alias


def _project_queues() -> list[str]:
    return [backend.settings.queue(name) for backend in raftq_backends() for name in _queue_names(backend, None)]


def _queue_names(backend: RaftqBackend, given: list[str] | str | None) -> list[str]:
    """Return the queues to consume: those of `--queue`, or else all. An empty `QUEUES` allows any name."""
    if not given:
        declared = (task.queue_name for task in tasks_of(backend.alias))
        return sorted(backend.queues or {"default", *backend.settings.queues, *declared})
    text = given if isinstance(given, str) else ",".join(given)
    names = [name.strip() for name in text.split(",")]
    if backend.queues and (unknown := [name for name in names if name not in backend.queues]):
        raise InvalidArgument(f"QUEUES of TASKS[{backend.alias!r}] does not list {unknown}")
    return names


@contextmanager
def _exiting_on_signals() -> Iterator[None]:
    """Exit cleanly on a stop signal during the block, in which no task is running yet."""
    with ExitStack() as stack:
        if threading.current_thread() is threading.main_thread():
            survive_hangup()
            for number in (signal.SIGTERM, signal.SIGINT):
                previous = signal.signal(number, lambda *_: sys.exit(0))
                stack.callback(signal.signal, number, previous or signal.SIG_DFL)
        yield
