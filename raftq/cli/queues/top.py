"""`raftq top`: a live view of nodes and queues."""

import asyncio
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from fnmatch import fnmatchcase
from typing import Annotated, Final

import typer
from rich.console import Group
from rich.filesize import decimal
from rich.live import Live
from rich.table import Table
from rich.text import Text

from raftq.base.filters.text import filter_as_json
from raftq.base.text.display import escape
from raftq.base.text.quantities import rounded_duration
from raftq.base.wire import operations as ops
from raftq.cli.framework.connect import with_client
from raftq.cli.framework.output import iso, print_json
from raftq.cli.framework.shared_options import DEFAULT_SERVERS, DURATION, JsonOption, ServerOptions, choice
from raftq.cli.framework.tables import console
from raftq.client.administration.queue_listings import QueueStats, SubscriptionStats, most_in_dead_letter_queue
from raftq.client.client import AsyncClient
from raftq.client.internal.control_requests import ControlRequests
from raftq.client.results import POSSIBLY_INCOMPLETE, Lag, is_possibly_incomplete
from raftq.errors import NoQuorum, RaftqError

INTERVAL_SECONDS_MIN: Final = 0.1


def _highest(field: str) -> Callable[[QueueStats], float]:
    return lambda queue: max((getattr(each, field) for each in queue.subscriptions.values()), default=0)


_SORT_KEYS: Final[dict[str, Callable[[QueueStats], float]]] = {
    "depth": _highest("depth"),
    "lag": lambda queue: queue.lag.seconds,
    "age": _highest("oldest_age"),
    "dead": lambda queue: _highest("dead")(queue) + (queue.dead_letter_queue_depth or 0),
    "rate": lambda queue: queue.publish_rate,
    "name": lambda _: 0,
}


@dataclass(frozen=True)
class ClusterSnapshot:
    """The state of the cluster's nodes and queues at `time`, in seconds since 1970."""

    time: float
    nodes: list[ops.NodeStatus]
    queues: list[QueueStats]
    possibly_incomplete: bool = False


def _snapshot_map(snapshot: ClusterSnapshot) -> dict[str, object]:
    fields = asdict(snapshot)
    if not snapshot.possibly_incomplete:
        del fields["possibly_incomplete"]
    for queue in fields["queues"]:
        for subscription in queue["subscriptions"].values():
            if subscription["filter"]:
                subscription["filter"] = filter_as_json(subscription["filter"])
    return fields | {"time": iso(snapshot.time)}


def top(
    pattern: Annotated[str, typer.Argument(help="Show only matching queues, like 'mail.*'.")] = "*",
    sort: Annotated[str, typer.Option(help="The order of queues.", **choice(_SORT_KEYS))] = "depth",
    interval: Annotated[float | None, typer.Option(help="Time between updates; 2s on a terminal.", **DURATION)] = None,
    once: Annotated[bool, typer.Option("--once", help="Print all queues once and exit.")] = False,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Watch nodes and queues: depth, lag, rates and consumers.

    LAG is the age of a subscription's or cursor's oldest unfinished message, and BEHIND counts it and those that
    follow. DEAD includes a subscription's share of a dead-letter queue. A log adds RETAINED.
    Updates until Ctrl+C. In a pipe or with --json it prints once, unless --interval is given.

    ```
    raftq top
    raftq top 'mail.*' --sort lag
    raftq top --json --interval 10s
    ```
    """
    if interval is not None and interval < INTERVAL_SECONDS_MIN:
        raise typer.BadParameter(f"--interval is at least {INTERVAL_SECONDS_MIN} s")
    screen = console()
    is_live = screen.is_terminal and not (once or as_json or screen.is_dumb_terminal)

    async def fetch(client: AsyncClient) -> ClusterSnapshot:
        listed = await ControlRequests(client).known_stats()  # An outage is when the screen is needed most.
        queues = [each for each in listed if fnmatchcase(each.name, pattern)]
        queues.sort(key=lambda each: (not each.unavailable_partitions, -_SORT_KEYS[sort](each)))
        nodes = (await client.status())["nodes"]
        return ClusterSnapshot(time.time(), nodes, queues, is_possibly_incomplete(listed))

    async def watch(client: AsyncClient) -> None:
        snapshot, problem = await fetch(client), ""
        with ExitStack() as stack:
            if is_live:
                live = stack.enter_context(Live(console=screen, screen=True, auto_refresh=False))
            while True:
                if is_live:
                    live.update(render(snapshot, problem, screen.height), refresh=True)
                elif as_json:
                    print_json(_snapshot_map(snapshot))
                else:
                    screen.print(render(snapshot))
                if once or (interval is None and not is_live):
                    if snapshot.possibly_incomplete:
                        raise NoQuorum(POSSIBLY_INCOMPLETE, outcome="not_applied")
                    return
                await asyncio.sleep(interval or 2.0)
                try:
                    snapshot, problem = await fetch(client), ""
                except RaftqError as error:
                    if not (is_live and error.retriable):
                        raise
                    problem = f"Not up to date, retrying: {error}"

    with_client(servers, watch)


def render(snapshot: ClusterSnapshot, problem: str = "", height: int | None = None) -> Group:
    """Build the screen, truncated to `height` lines if that is given."""
    nodes = sorted(snapshot.nodes, key=lambda node: node["up"])
    title = (
        f"{iso(snapshot.time)[11:19]} UTC   nodes up: {sum(node['up'] for node in nodes)}/{len(nodes)}"
        f"   queues: {len(snapshot.queues)}"
        f"{' (possibly incomplete)' if snapshot.possibly_incomplete else ''}"
        f"   backlog: {decimal(sum(each.backlog_bytes for each in snapshot.queues))}"
    )
    if missing := sum(each.unavailable_partitions for each in snapshot.queues):
        problem = problem or f"Unavailable partitions: {missing}. Rows marked ! are incomplete."
    rows = [row for queue in snapshot.queues for row in _queue_rows(queue)]
    headers = "QUEUE,DEPTH,IN FLIGHT,DELAYED,DEAD,LAG,BEHIND,IN/S,ACK/S,CONS"
    if any(each.retained_messages is not None for each in snapshot.queues if not each.restoring_from):
        headers += ",RETAINED"
    footer = "" if rows else "No queues to show."
    if height is not None:
        nodes = nodes[: height // 3]
        rows_max = max(height - len(nodes) - 6, 1)
        if len(rows) > rows_max:
            rows, footer = (rows[:rows_max], f"{len(rows) - rows_max} more; give a pattern, or use --once")
    return Group(
        Text(title, style="bold"),
        Text(escape(problem), style="bold red", no_wrap=True),
        _table("NODE,STATE,LEADS,CLIENTS,IN/S,ACK/S,DISK FREE", list(map(_node_row, nodes))),
        Text(),
        _table(headers, rows),
        Text(footer, style="dim"),
    )


def _table(headers: str, rows: list[list[str]]) -> Table:
    table = Table(box=None, pad_edge=False, header_style="bold reverse")
    first, *others = headers.split(",")
    table.add_column(first, overflow="ellipsis")
    for name in others:
        table.add_column(name, justify="right", no_wrap=True)
    for row in rows:
        table.add_row(*(Text(escape(cell)) for cell in row))
    return table


def _node_row(node: ops.NodeStatus) -> list[str]:
    load = node["load"]
    if not node["up"] or load is None:
        return [node["name"], "up" if node["up"] else "DOWN"]
    return [
        node["name"],
        "DISK FULL" if load["is_full"] else "up",
        *(_number(load[name]) for name in ("leads", "connections", "published", "settled")),
        decimal(load["free_bytes"]),
    ]


def _queue_rows(queue: QueueStats) -> list[list[str]]:
    label = "!" * bool(queue.unavailable_partitions) + queue.name + " (standby)" * queue.is_standby
    if queue.restoring_from:
        return [[f"{queue.name} (restoring)"]]
    rows = [
        [
            (label if name == "default" else f"{label}/{name}") + _limit_label(each.held_by),
            *map(_number, (each.depth, each.in_flight, each.delayed)),
            _dead(queue, each),
            *_lag_cells(each.lag),
            *map(_number, (queue.publish_rate, each.settle_rate, each.consumers)),
            *_log_cells(queue),
        ]
        for name, each in queue.subscriptions.items()
    ] or [[label]]
    return rows + [
        [f"{label}/{name} (cursor)", "", "", "", "", *_lag_cells(lag)] for name, lag in queue.cursors.items()
    ]


def _lag_cells(lag: Lag) -> list[str]:
    return [rounded_duration(lag.seconds) if lag else "-", _number(lag.messages)]


def _log_cells(queue: QueueStats) -> list[str]:
    if queue.retained_messages is None:
        return []
    return [_number(queue.retained_messages)]


def _limit_label(option: str | None) -> str:
    return "" if option is None else " (paused)" if option == "paused" else " (limited)"


def _dead(queue: QueueStats, subscription: SubscriptionStats) -> str:
    """Format the DEAD cell, which includes what the subscription can have in the queue's dead-letter queue."""
    own, forwarded = subscription.dead, most_in_dead_letter_queue(queue, subscription)
    if forwarded is None:
        return f"{_number(own)}+?" if own else "?"
    return _number(own + forwarded)


def _number(value: float) -> str:
    if value >= 1e6:
        return f"{value / 1e6:.1f}M"
    return f"{value:.2g}" if value < 10 else f"{value:.0f}"
