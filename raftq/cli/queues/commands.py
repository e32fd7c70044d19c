"""`raftq queue`: create, inspect and delete queues."""

from collections.abc import Mapping
from dataclasses import asdict
from typing import Annotated, Any

import typer

from raftq.base.filters.text import filter_as_json, filter_as_text
from raftq.base.limits import MAX_INDEXED_KEYS
from raftq.base.queue_options import DEFAULTS, FILTERS_KEY
from raftq.base.retry_defaults import spared_by_limit
from raftq.base.text.commands import queue_command
from raftq.base.text.durations import rounded_duration
from raftq.base.text.parsing import exact_duration, exact_size
from raftq.base.text.plurals import counted
from raftq.base.wire import operations as ops
from raftq.cli.framework.connect import with_client
from raftq.cli.framework.declared import takes
from raftq.cli.framework.options import (
    DEFAULT_SERVERS,
    DEFAULT_SUBSCRIPTION,
    OFFSET,
    AnySubscriptionOption,
    JsonOption,
    QueueArgument,
    ServerOptions,
    SubscriptionOption,
    YesOption,
)
from raftq.cli.framework.output import (
    iso,
    print_json,
    print_result,
    print_text,
    printing_client_warnings,
)
from raftq.cli.framework.tables import print_table
from raftq.cli.queues import (
    deletion,
    depths,
)
from raftq.cli.queues.queue_options import CREATE_FLAGS, given, policy_as_text
from raftq.client.client import AsyncClient
from raftq.client.results import (
    Lag,
    Outlook,
    PartitionDescription,
    QueueDescription,
    QueueSummary,
)
from raftq.errors import QueueExists, QueueNotEmpty


@takes(CREATE_FLAGS)  # Declares these flags in place of `**options`.
def create(
    name: QueueArgument, servers: ServerOptions = DEFAULT_SERVERS, as_json: JsonOption = False, **options: Any
) -> None:
    """Create a queue. This succeeds if it already exists with the same configuration.

    ```
    raftq queue create orders
    raftq queue create orders --partitions 4 --ordering key --visibility-timeout 1m
    raftq queue create mails --backoff 10s --delivery-limit 8 --message-ttl 1d --exist-ok
    raftq queue create reports --fair --max-in-flight-per-key 5 --delivery-rate 600/m
    raftq queue create readings --retain-seconds 604800 --label team=shop
    ```
    """
    try:
        made = with_client(servers, lambda client: client.create_queue(name, **given(options)))
    except QueueExists as error:
        if options.get("exist_ok"):
            raise
        problem = str(error).partition(";")[0]
        raise QueueExists(
            f"{problem}; accept it with --exist-ok, see `{queue_command('describe', name)}`, "
            f"or change it with `{queue_command('update', name)}`",
            reason=error.reason,
        ) from error
    show_summary(made, "declared" if options.get("exist_ok") else "created", as_json=as_json)


def list_queues(servers: ServerOptions = DEFAULT_SERVERS, as_json: JsonOption = False) -> None:
    """List queues with their depths and lags. With --json, one line per queue.

    The depth counts the unacknowledged messages of the subscription that has the most. If a
    partition is unavailable, it is a lower bound (`depth_is_partial`) or unknown (null). The lag is the age of the
    oldest unfinished message of any subscription or cursor, and "behind" counts it and those that follow it there.
    A log also shows the messages that it retains.
    The table leaves out a log's subscription "default" until something receives from it.

    ```
    raftq queue list --json | jq -r .name
    raftq queue list --json | jq -r 'select(.depth > 0) | .name'
    ```
    """

    async def work(client: AsyncClient) -> tuple[list[QueueSummary], list[depths.QueueDepth]]:
        found = await client.list_queues()
        found.sort(key=lambda queue: queue.name)
        return found, await depths.fetch(client, found, servers.timeout)

    listed, their_depths = with_client(servers, work)
    queues = list(zip(listed, their_depths, strict=True))
    if as_json:
        for queue, depth in queues:
            figures: dict[str, object] = {"depth": depth.messages, "depth_is_partial": depth.is_partial}
            figures["lag"] = None if depth.lag is None else asdict(depth.lag)
            log = {"retained_messages": depth.retained_messages, "cursor_lag": depth.cursor_lag}
            print_json(summary_map(queue) | figures | log)
    elif queues:
        rows = [_listed(queue, depth) for queue, depth in queues]
        headers = [name for name in rows[0] if any(row[name] != "" for row in rows)]
        print_table(headers, [[row[name] for name in headers] for row in rows])
    else:
        print_text("there are no queues; create one: raftq queue create NAME")


def describe(
    name: QueueArgument,
    subscription: SubscriptionOption = DEFAULT_SUBSCRIPTION,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Show a queue's configuration, partitions and message counts.

    ```
    raftq queue describe orders
    raftq queue describe orders --json | jq .depth
    ```
    """
    found = with_client(servers, lambda client: client.describe_queue(name, subscription=subscription))
    if as_json:
        print_json(description_map(found))
        return
    if found.restoring_from:
        print_text(ops.unfinished_restore(found.name, found.restoring_from))
    if found.is_standby:  # A copy of another cluster's queue, for disaster recovery.
        print_text(
            f"{found.name} is a {_standby_state(found.standby_lag)}; it serves no client until `raftq queue promote`"
        )
    if found.config.get("paused"):
        print_text(f"{found.name} is paused; to deliver again: {queue_command('resume', found.name)}")
    if found.policy.get("paused"):
        resume = queue_command("resume", found.name, "--subscription", found.subscription)
        print_text(f"{found.subscription} is paused; to deliver again: {resume}")
    _show_counts(found)
    if target := found.config.get("dead_letter_queue"):
        print_text(f"  forwarded dead letters are counted in `{queue_command('describe', target)}`")
    for other, its in sorted(found.subscriptions.items()):
        if other != found.subscription:
            lag = f"; lag: {found.lags[other]}" if found.lags.get(other) else ""
            print_text(f"  subscription {other}: {its.depth} unacknowledged, {its.dead} dead{lag}")
    _show_filters(found)
    for other, policy in sorted(found.policies.items()):
        print_text(f"  own options of {other}: {policy_as_text(policy)}")
    for partition in found.partitions:
        for other, problem in partition.not_forwarded.items():
            print_text(f"  dead letters of {other}, partition {partition.partition}: {problem}")
    if found.key_count is not None:
        most_keys = max(partition.keys or 0 for partition in found.partitions)
        print_text(
            f"  {counted(found.key_count, 'key')}; the fullest partition has {most_keys}, and takes {MAX_INDEXED_KEYS}"
        )
    if found.open_partitions < len(found.partitions):
        print_text(f"  messages without a key go to {found.open_partitions} of its partitions now")
    times = [each.history_since for each in found.partitions]
    if times and all(times):
        since = max(filter(None, times)) + 0.001  # Rounded up, so that `queue at` accepts it.
        print_text(f"  history reaches back to {iso(since)}")
    _show_erasure(found)
    for stored in found.deleted_data:
        until = "" if stored.until is None else f" until {iso(stored.until)}"
        print_text(f"  deleted data is still stored{until}: {stored.text}")
    for option, value in sorted({"delivery_limit": DEFAULTS["delivery_limit"], **found.config}.items()):
        if option == "delivery_limit" and (spared := spared_by_limit(found.config)):
            print_text(f"  {_setting(option, value)}, but unlimited for {spared}")
        elif option not in {FILTERS_KEY, "implicit_limit"}:  # The cluster's own records say nothing to people.
            print_text(f"  {_setting(option, value)}")
    print_table(
        ("partition", "group", "leader", "truncated below", "first offset", "next offset"),
        [(p.partition, p.group, p.leader, p.released, p.first_offset, p.next_offset) for p in found.partitions],
    )
    for partition in found.partitions:
        for start, stop in partition.jumps:
            print_text(f"partition {partition.partition} jumps from offset {start} to {stop}")


def _show_counts(found: QueueDescription) -> None:
    if found.subscriptions and found.subscription not in found.subscriptions:
        subscriptions = counted(len(found.subscriptions), "subscription")
        print_text(f"{found.name}: {subscriptions}; choose one with --subscription for details")
        return
    counts = found.counts
    dropped = "filtered out or discarded" if found.filter else "discarded"
    print_text(
        f"{found.name}: {found.depth} unacknowledged for {found.subscription!r} "
        f"({counts.ready} ready, {counts.in_flight} in flight, {counts.delayed} delayed), "
        f"{counts.settled} settled, {counts.dead} dead, {counts.discarded} {dropped}"
    )
    _show_subscription_status(found.outlook, found.lag)


def _show_erasure(queue: QueueDescription) -> None:
    periods = [partition.erase_within for partition in queue.partitions if partition.erase_within]
    if not periods:
        return
    # What was due for erasure before this time is gone from all replicas' disks.
    erased_before = "unknown" if queue.erased_before is None else iso(queue.erased_before)
    print_text(f"  erased before: {erased_before} (erasure within {exact_duration(max(periods))})")
    notes = []
    if audit_us := queue.config.get("audit_retention_us", DEFAULTS["audit_retention_us"]):
        retention = exact_duration(audit_us / 1e6)
        notes.append(f"  no message is erased within {retention} of its send (audit_retention)")
    shown_later = {stored.text for stored in queue.deleted_data}
    for partition in sorted(queue.partitions, key=lambda partition: partition.group):
        group = partition.group
        if partition.erase_within is None:
            notes.append(f"  group {group} erases nothing: none of its nodes has --erase-within")
        elif partition.erasure_blocker and partition.erasure_blocker not in shown_later:
            notes.append(f"  erasure in group {group} waits: {partition.erasure_blocker}")
    for note in dict.fromkeys(notes):  # The partitions of a group mostly have the same one.
        print_text(note)


def _listed(queue: QueueSummary, depth: depths.QueueDepth) -> dict[str, object]:
    """A row of the list, by column. A cell that does not apply to the queue is empty."""
    return {
        "queue": queue.name,
        "partitions": queue.partitions,
        "state": _state(queue),
        "id": queue.id,
        "depth": depth,
        "delivery": _delivery(queue.config),
        "retained": depth.text(depth.retained_messages),
        "lag": rounded_duration(depth.lag.seconds) if depth.lag else "",
        "behind": depth.text(depth.lag.messages) if depth.lag else "",
    }


def _state(queue: QueueSummary) -> str:
    state = _standby_state(queue.standby_lag) if queue.state == "standby" else queue.state
    if not queue.config.get("paused"):
        return state
    return "paused" if state == "active" else f"{state}, paused"


def _standby_state(lag_seconds: float | None) -> str:
    lag = "first copy in progress" if lag_seconds is None else f"lag {lag_seconds:.1f} s"
    return f"standby ({lag})"


def _delivery(config: Mapping[str, object]) -> str:
    """A queue's fairness and delivery limits."""
    names = sorted(each for each in config if each.startswith(("max_in_flight", "delivery_rate")))
    limits = [_setting(name, config[name]).replace(" ", "") for name in names]
    return " ".join(["fair"] * ("fair" in config) + limits)


def _setting(name: str, value: object) -> str:
    """Format a stored option, with its name and units as users write them."""
    if name.endswith("_us") and isinstance(value, int):
        name, value = name.removesuffix("_us"), exact_duration(value / 1e6)
    elif name.endswith(("_bytes", "_size")) and isinstance(value, int):
        value = exact_size(value)
    elif (name, value) == ("delivery_limit", 0):
        value = "unlimited"
    elif name.startswith("delivery_rate") and isinstance(value, int):
        value = f"{value}/s"
    return f"{name} = {value}"


def why(
    name: QueueArgument,
    subscription: AnySubscriptionOption = None,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Explain why a queue is stuck and what to do, or show its rates if it is not.

    It names each subscription's oldest unfinished message, what that waits for, and who holds it.

    ```
    raftq queue why orders
    raftq queue why orders -s billing
    raftq queue why orders --json | jq -r '.reasons[0].code'
    ```
    """
    found = with_client(servers, lambda client: client.why(name, subscription=subscription))
    if as_json:
        reasons = [asdict(each) for each in found]
        print_json({"name": name, "subscription": subscription, "reasons": reasons})
        return
    for reason in found:
        print_text(f"{reason.code}: {reason.text}")


def delete(
    name: QueueArgument,
    force: Annotated[
        bool,
        typer.Option(
            "--force", help="Delete it even if it holds messages. They go to its dead-letter queue, or are lost."
        ),
    ] = False,
    yes: YesOption = False,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Delete a queue and its messages.

    It needs --force if the queue has unfinished messages or dead letters, or is a log that retains messages.
    For such a log, it asks instead at a terminal.

    ```
    raftq queue delete orders
    raftq queue delete orders --force
    ```
    """
    if not (force or yes or as_json) and deletion.can_ask():
        force = deletion.confirm(with_client(servers, lambda client: deletion.losses(client, name)))

    async def work(client: AsyncClient) -> None:
        try:
            await client.delete_queue(name, force=force)
        except QueueNotEmpty as error:
            forced = f"{queue_command('delete', name, '--force')}"
            if not (backlogs := deletion.backlogs(await client.describe_queue(name))):
                raise QueueNotEmpty(f"{error}: {forced}") from error
            raise QueueNotEmpty(
                f"queue {name!r} still holds messages: {backlogs}; receive or purge them, or delete it anyway: {forced}"
            ) from error

    with_client(servers, work)
    print_result(as_json, f"deleted {name}", name=name, deleted=True)


def purge(
    name: QueueArgument,
    subscription: SubscriptionOption = DEFAULT_SUBSCRIPTION,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Permanently discard a subscription's ready and delayed messages.

    ```
    raftq queue purge orders
    ```
    """
    purged = with_client(servers, lambda client: client.purge_queue(name, subscription=subscription))
    text = f"purged {counted(purged, 'message')} of {name}"
    print_result(as_json, text, name=name, subscription=subscription, purged=purged)


def trim(
    name: QueueArgument,
    before: Annotated[int, typer.Option(min=0, help="The first offset to keep.")],
    partition: Annotated[
        int | None, typer.Option(min=0, help="The partition to trim. A log with several needs it.")
    ] = None,
    force: Annotated[bool, typer.Option("--force", help="Pass cursors, subscriptions and mirrors too.")] = False,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Permanently delete the start of a log.

    ```
    raftq queue trim events --before 1000
    ```
    """
    try:
        with_client(servers, lambda client: client.trim(name, before, partition=partition, force=force))
    except QueueNotEmpty as error:
        raise QueueNotEmpty(str(error).replace("force=True", "--force")) from error
    trimmed = partition or 0
    text = f"trimmed partition {trimmed} of {name} before offset {before}"
    print_result(as_json, text, name=name, partition=trimmed, before=before)


def delete_key(
    name: QueueArgument,
    key: Annotated[str, typer.Argument(help="The key, as text.")],
    before: Annotated[
        int | None, typer.Option(help="The first offset to keep; by default none is kept.", **OFFSET)
    ] = None,
    dead_letters: Annotated[
        bool,
        typer.Option(
            "--dead-letters/--no-dead-letters",
            help="Purge the key's dead letters. Otherwise a redrive delivers them.",
        ),
    ] = True,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Permanently remove a key's messages from a queue with --index-keys.

    ```
    raftq queue delete-key customers ada
    ```
    """
    key_bytes = key.encode("utf-8", "surrogateescape")

    async def work(client: AsyncClient) -> int:
        return await client.delete_key(name, key_bytes, before, dead_letters=dead_letters)

    with printing_client_warnings(as_json=as_json):
        removed = with_client(servers, work)
    print_result(as_json, f"removed {counted(removed, 'message')} of {name}", name=name, removed=removed)


def _show_filters(found: QueueDescription) -> None:
    for name, wanted in sorted(found.filters.items()):
        print_text(f"  filter of {name}: {filter_as_text(wanted)}")
    if found.unmatched:
        print_text(f"  {counted(found.unmatched, 'message')} matched no subscription")


def _show_subscription_status(outlook: Outlook, lag: Lag | None) -> None:
    """Print a subscription's status in one line."""
    known = [counted(outlook.waiting_consumers, "consumer waits", "consumers wait")]
    if lag:
        known.append(f"lag: {lag}")
    if outlook.next_deadline is not None:
        known.append(f"the next deadline is {iso(outlook.next_deadline)}")
    print_text("; ".join(known))


def summary_map(queue: QueueSummary) -> dict[str, Any]:
    """A queue summary's JSON fields."""
    return {
        "name": queue.name,
        "id": queue.id,
        "partitions": queue.partitions,
        "state": queue.state,
        "config": dict(queue.config),
        **({"creator": queue.creator} if queue.creator else {}),
        **({"standby_lag": queue.standby_lag} if queue.state == "standby" else {}),
    }


def description_map(found: QueueDescription) -> dict[str, Any]:
    """A queue description's JSON fields."""
    return {
        "name": found.name,
        "id": found.id,
        "config": dict(found.config),
        **({"restoring_from": found.restoring_from} if found.restoring_from else {}),
        **({"state": "standby", "standby_lag": found.standby_lag} if found.is_standby else {}),
        "subscription": found.subscription,
        "depth": found.depth,
        **_counts_map(found.counts),
        **asdict(found.outlook),
        "lag": None if found.lag is None else asdict(found.lag),
        **_filters_map(found),
        **({"policy": found.policy, "policies": dict(found.policies)} if found.policies else {}),
        "open_partitions": found.open_partitions,
        **({} if found.key_count is None else {"keys": found.key_count}),
        "erased_before": found.erased_before,
        "deleted_data": [asdict(stored) for stored in found.deleted_data],
        "partitions": [
            {
                "partition": partition.partition,
                "group": partition.group,
                "leader": partition.leader,
                "first_offset": partition.first_offset,
                "next_offset": partition.next_offset,
                "released": partition.released,  # The log is truncated below this offset.
                **({"jumps": [list(each) for each in partition.jumps]} if partition.jumps else {}),
                **_keys_map(partition),
                "history_since": partition.history_since,
                "erase_within": partition.erase_within,
                "erased_before": partition.erased_before,
                "erasure_blocker": partition.erasure_blocker,
                "not_forwarded": dict(partition.not_forwarded),
                "subscriptions": {name: _counts_map(counts) for name, counts in partition.subscriptions.items()},
            }
            for partition in found.partitions
        ],
    }


def _filters_map(found: QueueDescription) -> Mapping[str, object]:
    if not found.filters and not found.unmatched:
        return {}
    filters = {name: filter_as_json(wanted) for name, wanted in found.filters.items()}
    return {"filter": filters.get(found.subscription), "filters": filters, "unmatched": found.unmatched}


def _keys_map(partition: PartitionDescription) -> Mapping[str, int | None]:
    return {} if partition.keys is None else {"keys": partition.keys, "removed": partition.removed}


def _counts_map(counts: Any) -> Mapping[str, int]:
    names = ("ready", "in_flight", "delayed", "settled", "dead", "discarded")
    return {name: getattr(counts, name) for name in names}


def show_summary(queue: QueueSummary, verb: str, *, as_json: bool) -> None:
    text = f"{verb} {queue.name}: {counted(queue.partitions, 'partition')}, {_state(queue)}"
    print_result(as_json, text, **summary_map(queue))
