"""`raftq queue at` and `raftq queue history`: show a queue's past state, and what happened to one message.

Both replay the Raft log with `raftq.past`. They read it from a cluster, from data directories or from a log
archive.
"""

import os
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack
from functools import partial
from typing import Annotated, Final, TypeVar

import typer

from raftq.base.connection_variables import KEYS_VARIABLE, read_keys
from raftq.base.env import loop
from raftq.base.env.entropy import RealEntropy
from raftq.base.text.parsing import parse_timestamp
from raftq.cli.framework.connect import advised, connected, with_client
from raftq.cli.framework.message_names import MessageArgument, message_or_offset, read_name
from raftq.cli.framework.output import print_json, print_text
from raftq.cli.framework.progress_bars import ProgressBar
from raftq.cli.framework.shared_options import DEFAULT_SERVERS, JsonOption, QueueArgument, ServerOptions, given_source
from raftq.cli.framework.tables import print_table
from raftq.client.internal.setting_checks import Keyring
from raftq.jobs.calls.job_messages import JobId
from raftq.jobs.calls.message_names import Name, NamedPosition, check_queue, find_past_position
from raftq.past.cluster import Cluster
from raftq.past.files import Files
from raftq.past.lives import history as read_history
from raftq.past.message_tracker import Event
from raftq.past.recorded_log import Source, Told, utc
from raftq.past.states import AWAY, STATES, PartitionThen, Standing, queue_at

Result = TypeVar("Result")

PartitionOption = Annotated[
    int | None, typer.Option("--partition", "-p", min=0, help="Only this partition of the queue.")
]
OneSubscriptionOption = Annotated[
    str | None, typer.Option("--subscription", "-s", help="Only this subscription. Default: all.")
]
DataOption = Annotated[
    list[str] | None,
    typer.Option(
        "--data",
        metavar="DIRECTORY",
        parser=given_source,
        help=(
            "Read this data directory or log archive instead of a cluster. Directories can be repeated, "
            "and their nodes may be running."
        ),
    ),
]


def _stored(paths: list[str]) -> Source:
    """Open what --data names: a log archive, or data directories."""
    from raftq.archive.repository import find_archive  # noqa: PLC0415 - slow to import.
    from raftq.archive.source import Archive  # noqa: PLC0415

    if found := find_archive(paths):
        return Archive(found.store)
    if any("://" in str(each) for each in paths):
        raise typer.BadParameter("the URL after --data is not a log archive; for a cluster use --url")
    return Files(*paths)


def _query(
    servers: ServerOptions, data: list[str] | None, query: Callable[[Source, Told], Awaitable[Result]]
) -> Result:
    """Run a query against a cluster or data directories. A long replay shows its progress."""

    async def main() -> Result:
        with ExitStack() as stack:
            progress: list[ProgressBar] = []

            def told(done: int, total: int) -> None:  # The replay's progress callback.
                if not progress:
                    progress.append(stack.enter_context(ProgressBar()))
                    progress[0].phase("replaying the log", total=total)
                progress[0].advance(done, "entries")

            if data:
                return await query(_stored(data), told)
            async with connected(servers, lambda to: Cluster(to.url, timeout=to.timeout)) as cluster:
                return await query(cluster, told)

    with advised():
        return loop.run(main())


def _error_opener(queue: str) -> Callable[[str], str]:
    """Return what decrypts the queue's stored errors with the keys of the environment, or else leaves their class."""
    keyring = Keyring(read_keys(os.environ.get(KEYS_VARIABLE, "")), RealEntropy())
    return partial(keyring.open_error, queue)


def _with_readable_errors(state: PartitionThen, open_error: Callable[[str], str]) -> PartitionThen:
    standings = {
        subscription: [each._replace(error=open_error(each.error)) for each in ranges]
        for subscription, ranges in state.standings.items()
    }
    return state._replace(standings=standings)


def at(
    name: QueueArgument,
    index: Annotated[int | None, typer.Option("--index", help="After this log entry of the queue's group.")] = None,
    time: Annotated[
        str | None, typer.Option("--time", help="At this time: ISO 8601 (UTC), or seconds since 1970.")
    ] = None,
    partition: PartitionOption = None,
    group: Annotated[
        int | None, typer.Option("--group", min=1, help="The group of --index. Default: the partition's current group.")
    ] = None,
    subscription: OneSubscriptionOption = None,
    limit: Annotated[
        int, typer.Option("--limit", "-n", min=0, help="Maximum number of offset ranges to show; 0 shows all.")
    ] = 0,
    data: DataOption = None,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Show the state of a queue's messages at an earlier time or log index.

    The state is replayed from the log. With --json, one line per partition.

    ```
    raftq queue at orders --time 2025-03-01T12:00:00Z
    raftq queue at orders --index 1042 --partition 0
    raftq queue at orders --time 1740830400 --data raftq-data/n1
    raftq queue at orders --time 1740830400 --data s3://archives/raftq
    ```
    """
    if (index is None) == (time is None):
        raise typer.BadParameter("give exactly one of --index and --time")
    open_error = _error_opener(name)
    timestamp = None if time is None else parse_timestamp(time)
    found = _query(
        servers,
        data,
        lambda source, told: queue_at(
            source, name, index=index, time=timestamp, partition=partition, group=group, told=told
        ),
    )
    found = [each.only(subscription) for each in found] if subscription is not None else found
    found = [_with_readable_errors(each, open_error) for each in found]
    if as_json:
        for each in found:
            print_json({"name": name, **each.to_map()})
        return
    _show_counts(found)
    _show_ranges(found, limit)


def _show_counts(found: list[PartitionThen]) -> None:
    if any(each.subscriptions for each in found):
        print_table(
            ("partition", "subscription", *STATES),
            [
                (each.partition, counts.name, *(getattr(counts, state) for state in STATES))
                for each in found
                for counts in each.subscriptions
            ],
        )
    for each in found:
        if each.transit == AWAY:  # `transit` is set only around a move between groups.
            print_text(f"partition {each.partition} was not in group {each.group}")
        elif each.transit:
            print_text(f"partition {each.partition} was fenced for a move")
        elif each.next_offset is None:
            print_text(f"partition {each.partition} did not exist")
    for group, index, log_time in sorted({each[1:4] for each in found}):
        print_text(f"as of entry {index} of group {group}, written at {utc(log_time)}")


def _show_ranges(found: list[PartitionThen], limit: int) -> None:
    """Print the offset ranges of messages that were not settled."""
    lines = [
        f"partition {each.partition}, {name}, {_offsets(standing)}: {_described(standing)}"
        for each in found
        for name, standings in each.standings.items()
        for standing in standings  # A range of messages in one state.
        if standing.state in {"ready", "in_flight", "delayed", "dead"}
    ]
    shown = lines[:limit] if limit else lines
    for line in shown:
        print_text(line)
    if len(shown) < len(lines):
        print_text(f"and {len(lines) - len(shown)} more ranges; --limit 0 shows all")


def _offsets(standing: Standing) -> str:
    first, last = standing.start, standing.stop - 1
    return f"offset {first}" if first == last else f"offsets {first} to {last}"


def _described(standing: Standing) -> str:
    parts = [standing.state.replace("_", " ")]
    if standing.state == "in_flight":
        parts[0] += f" with session {standing.session} until {utc(standing.until)}"
        parts.append(f"delivery {standing.delivery}")
    elif standing.state == "delayed":
        parts[0] += f" until {utc(standing.until)}"
    elif standing.state == "dead":
        parts[0] += f" since {utc(standing.since)}"
        parts.append(f"{standing.reason}: {standing.error}" if standing.error else standing.reason)
    if standing.delivery_count:
        parts.append(f"delivery count {standing.delivery_count}")
    return ", ".join(parts)


def _position(queue: str, named: Name, servers: ServerOptions | None) -> tuple[int | None, int]:
    """Resolve a message's name to its partition and offset.

    `servers` is None if the history is read from files. The name must then contain the position, because only
    a cluster can look up an id.
    """
    if servers is not None and not isinstance(named, NamedPosition):
        return with_client(servers, lambda client: find_past_position(client, queue, named))
    if not isinstance(named, (NamedPosition, JobId)):
        raise typer.BadParameter("only a cluster can look up this id; with --data, give a position")
    check_queue(named, queue)
    return named.partition, named.offset


def history(
    name: QueueArgument,
    message: MessageArgument = None,
    offset: Annotated[
        str | None, typer.Option("--offset", metavar="OFFSET", help="The message, in place of the argument.")
    ] = None,
    partition: PartitionOption = None,
    subscription: OneSubscriptionOption = None,
    data: DataOption = None,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Show what happened to a message: its publish, deliveries, requeues and settlement.

    With --json, one line per event.

    ```
    raftq queue history orders 0/17
    raftq queue history orders --offset 17 --partition 2 --json
    raftq queue history orders --offset 17 --data raftq-data/n1
    ```
    """
    text = message_or_offset(message, offset)
    if text is None:
        raise typer.BadParameter("name a message, such as 0/17, or give its --offset")
    open_error = _error_opener(name)
    partition, number = _position(name, read_name(text, partition), None if data else servers)
    events = _query(
        servers, data, lambda source, told: read_history(source, name, number, partition=partition, told=told)
    )
    if subscription is not None:
        events = [each for each in events if each.subscription in {None, subscription}]
    events = [
        each._replace(reason=each.reason and open_error(each.reason), error=each.error and open_error(each.error))
        for each in events
    ]
    if as_json:
        for event in events:
            print_json({"name": name, "offset": number, **event.to_map()})
        return
    for event in events:
        entry = "" if event.index is None else str(event.index)
        if entry and event.group:
            entry = f"{event.group}:{entry}"
        parts = (utc(event.log_time), f"{entry:>8}", event.subscription or "-", *_phrases(event))
        print_text(f"{'  '.join(parts[:3])}  {', '.join(parts[3:])}")


_DESCRIPTIONS: Final = {
    "extended": "visibility timeout extended",
    "expired": "requeued: its visibility timeout expired",
    "given_back": "requeued: its consumer left",
    "ready": "ready again",
    "dead": "became a dead letter",
    "redriven": "ready again: redriven",
    "forwarded": "forwarded to the dead-letter queue",
    "subscribed": "offered to a new subscription",
    "unsubscribed": "the subscription ended",
    "exported": "moved to another cluster",
    "imported": "arrived from another cluster",
    "found": "retained log begins here; earlier events may be missing",
}
"""Event descriptions. Other events are shown by name."""


def _phrases(event: Event) -> Iterator[str]:
    """The phrases that describe an event."""
    yield _DESCRIPTIONS.get(event.what, event.what)
    if event.source is not None:
        yield f"from group {event.source} to group {event.group}"
    if event.state is not None:
        yield f"it was {event.state}"
    if event.session is not None:
        yield f"session {event.session}, delivery {event.delivery}"
    elif event.delivery:
        yield f"delivery {event.delivery}"
    if event.delivery_count is not None and event.what == "delivered":
        yield f"delivery count {event.delivery_count}"
    if event.until is not None:
        is_back = event.what not in {"delivered", "extended"}
        yield f"{'ready again at' if is_back else 'until'} {utc(event.until)}"
    if event.producer is not None:
        yield f"by producer {event.producer}, epoch {event.epoch}, sequence {event.sequence}"
    if event.what == "published" and event.term is not None:
        yield f"term {event.term}"
    for text in (event.reason, event.error):
        if text:
            yield text
