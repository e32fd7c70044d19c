"""The table of top-level commands, from which `main` loads the one that runs.

Importing only that command keeps the start fast.
"""

from collections.abc import Iterator, Mapping
from importlib import import_module
from typing import Any, Final, NamedTuple

import typer


class CommandEntry(NamedTuple):
    """A command, or a group of commands."""

    target: str
    """MODULE:NAME below `raftq.cli`, of a function or an `App`."""
    summary: str
    """The first paragraph of its help, which `raftq --help` lists without importing it."""


COMMANDS: Final = {
    "dev": CommandEntry("servers.dev:dev", "Run a cluster on this machine for development. Ctrl-C stops it."),
    "node": CommandEntry(
        "servers.node:node", "Run one node. On SIGTERM or Ctrl-C it transfers its leaderships and exits."
    ),
    "gateway": CommandEntry("servers.gateway:gateway", "Serve the Amazon SQS API in front of a cluster."),
    "send": CommandEntry(
        "messages.send:send", "Send messages: the arguments, a file, or else each line of standard input."
    ),
    "receive": CommandEntry("messages.receive:receive", "Receive messages, print them, and then acknowledge them."),
    "worker": CommandEntry(
        "messages.worker:worker", "Run tasks, or call a Python function for each message of some queues."
    ),
    "tail": CommandEntry(
        "messages.receive:tail", "Print messages as they arrive, without consuming them. Ctrl-C stops it."
    ),
    "top": CommandEntry("queues.top:top", "Watch nodes and queues: depth, lag, rates and consumers."),
    "mirror": CommandEntry(
        "replication.mirror:mirror", "Copy a queue to another cluster continuously, exactly once and in order."
    ),
    "usage": CommandEntry(
        "security.usage:usage",
        "Report the messages and bytes that each user sent and received, and throttled requests.",
    ),
    "audit": CommandEntry(
        "logs.audit:audit", "Account for every message in a cluster's logs, and check storage, replicas and deliveries."
    ),
    "analyze": CommandEntry(
        "logs.analyze:analyze", "Explain how long messages waited, why they waited too long, and what failed."
    ),
    "archive": CommandEntry(
        "backup.archive:archive",
        "Copy every group's committed log to a log archive, for audits and history beyond retention.",
    ),
    "export": CommandEntry(
        "logs.export:export",
        "Export messages to Parquet, partitioned by queue and day, so that they outlive retention.",
    ),
    "replay": CommandEntry(
        "logs.replay:replay", "Replay a recorded log against a cluster, measure it, and verify the result."
    ),
    "simulate": CommandEntry(
        "simulate:simulate", "Run the real node and client code on simulated disks, networks and clocks."
    ),
    "demo": CommandEntry(
        "demo.command:demo", "Send real files through a local cluster, kill a leader halfway, and verify the result."
    ),
    "queue": CommandEntry("queues.commands:app", "Create, inspect, update, pause, move, promote and delete queues."),
    "job": CommandEntry(
        "messages.jobs:app", "Show, list, run, retry, cancel and abort the jobs of raftq.jobs and Django."
    ),
    "dead": CommandEntry("messages.dead:app", "Inspect, redrive and purge dead letters."),
    "cluster": CommandEntry(
        "cluster.commands:app",
        "Show status and risks; rebalance; drain, remove or replace a node; recover from quorum loss.",
    ),
    "federation": CommandEntry("replication.federation:app", "Use several clusters behind one name."),
    "backup": CommandEntry("backup.commands:app", "Back up a running cluster, and restore queues into one."),
    "tls": CommandEntry("security.tls:app", "Create and renew TLS certificates."),
    "user": CommandEntry("security.users:app", "Manage users, permissions, tokens and access keys."),
    "quota": CommandEntry("security.users:quotas", "Limit what users and queues may use."),
    "log": CommandEntry("logs.log:app", "Inspect and verify log files offline, without changing them."),
    "bench": CommandEntry("bench.group:app", "Benchmark raftq, alone or against other brokers."),
}

HELP_SECTIONS: Final = {
    "Get started": ("dev", "demo"),
    "Tasks and queues": ("worker", "job", "queue", "send", "receive", "tail", "dead"),
    "Run a cluster": ("node", "gateway", "cluster", "top"),
    "Backups and other clusters": ("backup", "archive", "mirror", "federation"),
    "Security and tenants": ("tls", "user", "quota", "usage"),
    "Examine the logs": ("audit", "analyze", "export", "log"),
    "Test and measure": ("bench", "replay", "simulate"),
}
"""The headings of `raftq --help`, and the commands below each."""


def load(name: str) -> Any:
    """Import a command's function or `App`."""
    module, _, attribute = COMMANDS[name].target.partition(":")
    return getattr(import_module(f"raftq.cli.{module}"), attribute)


class LazyCommands(Mapping[str, Any]):
    """The built commands by name. Each is built when it is first looked up."""

    def __init__(self) -> None:
        self._built: dict[str, Any] = {}

    def __iter__(self) -> Iterator[str]:
        return iter(COMMANDS)

    def __len__(self) -> int:
        return len(COMMANDS)

    def __getitem__(self, name: str) -> Any:
        if name not in self._built:
            self._built[name] = _build(name, load(name))
        return self._built[name]


def _build(name: str, target: Any) -> Any:
    # `raftq --help` builds no command, and so does not need the shared options.
    from raftq.cli.framework.declared import App  # noqa: PLC0415

    parent = App()
    if isinstance(target, typer.Typer):
        parent.add_typer(target, name=name)
    else:
        parent.command(name)(target)
    return typer.main.get_group(parent).commands[name]
