"""`raftq job schedules`: show the recurring schedules of background jobs, with their last and next runs.

A tick is one scheduled run. The schedules are found in the cluster's records,
and from the newest ticks in the queues. `raftq job list` prints them too.
"""

from typing import Any

from raftq.base.limits import SECOND
from raftq.base.text.commands import quoted
from raftq.cli.framework.connect import with_client
from raftq.cli.framework.options import DEFAULT_SERVERS, JsonOption, ServerOptions
from raftq.cli.framework.output import iso, print_json, print_text, print_warning
from raftq.cli.messages.job_options import AnyQueueArgument, chosen_queues
from raftq.cli.messages.job_output import shortened
from raftq.client.administration.stats import QueueStats
from raftq.client.client import AsyncClient
from raftq.jobs.calls.schedules import NO_WORKER, REMOVED, UNKNOWN, ScheduleSearch, SeenSchedule


def schedules(
    name: AnyQueueArgument = None, servers: ServerOptions = DEFAULT_SERVERS, as_json: JsonOption = False
) -> None:
    """Show each schedule's last tick with its outcome, its skipped ticks, and its next tick.

    ```
    raftq job schedules
    raftq job schedules default --json
    ```
    """
    warnings: list[str] = []

    async def read(client: AsyncClient) -> list[SeenSchedule]:
        return await find_schedules(client, await chosen_queues(client, name, warnings), warnings)

    found = with_client(servers, read)
    if as_json:
        for schedule in found:
            print_json(_schedule_map(schedule))
    elif found:
        print_schedules(found)
    else:
        print_text("found no schedules; one appears when a worker that has it starts")
    for text in warnings:
        print_warning(text, as_json=as_json)


async def find_schedules(client: AsyncClient, queues: list[QueueStats], warnings: list[str]) -> list[SeenSchedule]:
    """Return the schedules of these queues, and add to `warnings`. Raises: RaftqError."""
    summaries = await client.list_queues()
    takes_ticks = {each.name for each in summaries if each.config.get("dedup_window_us")}
    search = ScheduleSearch(client)
    await search.read_records({each.name: each for each in queues}, summaries)
    await search.read_newest_ticks(each.name for each in queues if each.published and each.name in takes_ticks)
    warnings += search.problems
    return search.schedules


def print_schedules(found: list[SeenSchedule]) -> None:
    for schedule in found:
        record = schedule.record
        task = "" if record.task in {"", record.name} else f" of {record.task}"
        print_text(f"schedule {record.name}{task} in {record.queue}: {schedule.timing_text or 'unknown times'}")
        print_text(f"  last tick: {_last_text(schedule)}")
        if gap := schedule.skipped:
            print_text(f"  skipped:   the ticks from {iso(gap['first'])} to {iso(gap['last'])}")
        print_text(f"  next tick: {_next_text(schedule)}")


def _last_text(schedule: SeenSchedule) -> str:
    tick = schedule.last_tick
    if tick is None:
        return "none is known yet"
    if not tick.job_id:
        return f"{iso(tick.due_at)}  {tick.state}"
    outcome = f"{tick.state} ({tick.cause})" if tick.cause else tick.state
    return f"{iso(tick.due_at)}  {outcome}  {quoted(tick.job_id)}  {shortened(tick.error)}".rstrip()


def _next_text(schedule: SeenSchedule) -> str:
    if schedule.state == REMOVED:
        return "none; it is removed from the newest worker"
    due_at = schedule.next_tick
    if due_at is None:
        return "unknown; its times need a worker and a feature level of 0.10.0"
    if schedule.state == NO_WORKER:
        return f"{iso(due_at)}, but no worker that sends it is running"
    if schedule.state == UNKNOWN:
        return f"{iso(due_at)}, unconfirmed; only an earlier release has noted it"
    return iso(due_at)


def _schedule_map(schedule: SeenSchedule) -> dict[str, Any]:
    record = schedule.record
    return {
        "name": record.name,
        "queue": record.queue,
        "task": record.task or None,
        "cron": record.cron,
        "every": record.every_us / SECOND or None,
        "timezone": record.timezone,
        "state": schedule.state,
        "last_tick": schedule.last_tick and schedule.last_tick._asdict(),
        "skipped": schedule.skipped,
        "next_tick": schedule.next_tick,
    }
