"""The tables of commands, from which `main` loads the one that runs.

Importing only that command keeps the start fast.
"""

from collections.abc import Iterator, Mapping, Sequence
from importlib import import_module
from typing import Any, Final, NamedTuple

import typer


class CommandEntry(NamedTuple):
    """A command, or a group of commands."""

    target: str | Mapping[str, str]
    """MODULE:NAME below `raftq.cli`, of a function or an `App`. A group that spans modules has one for each of its
    commands, in the order of its help."""
    summary: str = ""
    """The first paragraph of its help, which `raftq --help` lists without importing it."""


_QUEUE: Final = {
    "create": "queues.commands:create",
    "list": "queues.commands:list_queues",
    "describe": "queues.commands:describe",
    "why": "queues.commands:why",
    "update": "queues.update:update",
    "pause": "queues.deliveries:pause",
    "resume": "queues.deliveries:resume",
    "purge": "queues.commands:purge",
    "delete": "queues.commands:delete",
    "subscribe": "queues.subscriptions:subscribe",
    "update-subscription": "queues.update_subscription:update_subscription",
    "seek": "queues.seek:seek",
    "unsubscribe": "queues.subscriptions:unsubscribe",
    "consumers": "queues.consumers:consumers",
    "cursors": "queues.subscriptions:cursors",
    "keys": "queues.deliveries:keys",
    "status": "queues.message_status:status",
    "history": "queues.past:history",
    "at": "queues.past:at",
    "cancel": "queues.subscriptions:cancel",
    "skip": "queues.chosen_messages:skip",
    "redeliver": "queues.chosen_messages:redeliver",
    "trim": "queues.commands:trim",
    "delete-key": "queues.commands:delete_key",
    "move": "queues.moves:move",
    "moves": "queues.moves:moves",
    "promote": "queues.standby:promote",
}
_JOB: Final = {
    "show": "messages.job_show:show",
    "list": "messages.job_list:list_jobs",
    "schedules": "messages.job_schedules:schedules",
    "run": "messages.job_run:run",
    "retry": "messages.job_changes:retry",
    "cancel": "messages.job_changes:cancel",
    "abort": "messages.job_abort:abort",
}
_DEAD: Final = {
    "list": "messages.dead:list_dead_letters",
    "peek": "messages.dead:peek",
    "redrive": "messages.dead:redrive",
    "return": "messages.dead_forwarded:return_letters",
    "purge": "messages.dead:purge",
}
_CLUSTER: Final = {
    "status": "cluster.commands:status",
    "check": "cluster.check:check",
    "what-if": "cluster.scaling:what_if",
    "configure": "cluster.scaling:configure",
    "rebalance": "cluster.scaling:rebalance",
    "transfer": "cluster.scaling:transfer",
    "drain": "cluster.scaling:drain",
    "remove": "cluster.scaling:remove",
    "replace": "cluster.commands:replace",
    "wait-to-stop": "cluster.stopping:wait_to_stop",
    "raise-level": "cluster.feature_level:raise_level",
    "recover": "cluster.recover:recover",
    "abandon": "cluster.abandon:abandon",
    "restored": "cluster.restored:restored",
    "relocate": "cluster.relocate:relocate",
    "log-leases": "cluster.log_leases:log_leases",
    "end-log-lease": "cluster.log_leases:end_log_lease",
}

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
    "queue": CommandEntry(_QUEUE, "Create, inspect, update, pause, move, promote and delete queues."),
    "job": CommandEntry(_JOB, "Show, list, run, retry, cancel and abort the jobs of raftq.jobs and Django."),
    "dead": CommandEntry(_DEAD, "Inspect, redrive and purge dead letters."),
    "cluster": CommandEntry(
        _CLUSTER,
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
    "Queues and tasks": ("queue", "send", "receive", "tail", "dead", "worker", "job"),
    "Run a cluster": ("node", "gateway", "cluster", "top"),
    "Backups and other clusters": ("backup", "archive", "mirror", "federation"),
    "Security and tenants": ("tls", "user", "quota", "usage"),
    "Examine the logs": ("audit", "analyze", "export", "log"),
    "Measure": ("bench", "replay"),
}
"""The headings of `raftq --help`, and the commands below each. Its last line names the developers' commands."""


def preload(arguments: Sequence[str]) -> None:
    """Import the command that `arguments` name, if any. No option can precede it."""
    if not arguments or arguments[0] not in COMMANDS:
        return
    target = COMMANDS[arguments[0]].target
    if isinstance(target, str):
        _load(target)
    elif len(arguments) > 1 and arguments[1] in target:
        _load(target[arguments[1]])


def _load(target: str) -> Any:
    module, _, attribute = target.partition(":")
    return getattr(import_module(f"raftq.cli.{module}"), attribute)


class LazyCommands(Mapping[str, Any]):
    """The built commands of a group by name. Each is imported and built when it is first looked up."""

    def __init__(self, entries: Mapping[str, CommandEntry]) -> None:
        self._entries = entries
        self._built: dict[str, Any] = {}

    def __iter__(self) -> Iterator[str]:
        return iter(self._entries)

    def __len__(self) -> int:
        return len(self._entries)

    def __getitem__(self, name: str) -> Any:
        if name not in self._built:
            self._built[name] = _build(name, self._entries[name])
        return self._built[name]


def _build(name: str, entry: CommandEntry) -> Any:
    # `raftq --help` builds no command, and so does not need the shared options.
    from raftq.cli.framework.declared import App  # noqa: PLC0415

    declared = _load(entry.target) if isinstance(entry.target, str) else App(help=entry.summary)
    parent = App()
    if isinstance(declared, typer.Typer):
        parent.add_typer(declared, name=name)
    else:
        parent.command(name)(declared)
    built: Any = typer.main.get_group(parent).commands[name]
    if not isinstance(entry.target, str):
        built.commands = LazyCommands({each: CommandEntry(target) for each, target in entry.target.items()})
    return built
