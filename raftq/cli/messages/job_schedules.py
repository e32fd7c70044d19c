"""`raftq job schedules`: show the recurring schedules of background jobs, with their last and next runs.

A tick is one scheduled run. The schedules are found from their descriptions (notes), which workers store in
the cluster, and from the newest ticks in the queues. `raftq job list` prints them too.
"""

from typing import Any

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
    """Show each scheduled task's last tick with its outcome, and its next tick.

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
    await search.read_notes({each.name: each for each in queues}, summaries)
    await search.read_newest_ticks(each.name for each in queues if each.published and each.name in takes_ticks)
    warnings += search.problems
    return search.schedules


def print_schedules(found: list[SeenSchedule]) -> None:
    for schedule in found:
        note = schedule.note
        task = "" if note.task == note.name else f" of {note.task}"
        print_text(f"schedule {note.name}{task} in {note.queue}: {schedule.timing_text or 'unknown times'}")
        print_text(f"  last tick: {_last_text(schedule)}")
        print_text(f"  next tick: {_next_text(schedule)}")


def _last_text(schedule: SeenSchedule) -> str:
    tick = schedule.last_tick
    if tick is None:
        return "none is known yet"
    outcome = f"{tick.state} ({tick.cause})" if tick.cause else tick.state
    return f"{iso(tick.due_at)}  {outcome}  {quoted(tick.job_id)}  {shortened(tick.error)}".rstrip()


def _next_text(schedule: SeenSchedule) -> str:
    if schedule.state == REMOVED:
        return "none; it is removed from the newest worker"
    due_at = schedule.next_tick
    if due_at is None:
        return "unknown; no note of its worker can be read"
    if schedule.state == NO_WORKER:
        return f"{iso(due_at)}, but no worker that sends it is running"
    if schedule.state == UNKNOWN:
        return f"{iso(due_at)}, unconfirmed; no running worker has noted this schedule"
    return iso(due_at)


def _schedule_map(schedule: SeenSchedule) -> dict[str, Any]:
    note = schedule.note
    return {
        "name": note.name,
        "queue": note.queue,
        "task": note.task,
        "cron": note.cron,
        "every": note.every,
        "timezone": note.timezone,
        "state": schedule.state,
        "last_tick": schedule.last_tick and schedule.last_tick._asdict(),
        "next_tick": schedule.next_tick,
    }
