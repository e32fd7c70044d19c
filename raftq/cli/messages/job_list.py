"""`raftq job list` and `raftq job schedules`: list background jobs and their schedules, by reading messages.

Nothing is consumed. Unfinished and dead jobs are still in their queue. Succeeded ones are searched for among
the finished messages that the log retains.

A tick is one scheduled run. The schedules, with their last and next runs, are found in the cluster's records and from
the newest ticks in the queues. Both commands print them.
"""

import json
import math
import sys
from dataclasses import dataclass, field
from typing import Annotated, Any, Final, NamedTuple

import typer

from raftq.base.limits import KIB, MIB, SECOND
from raftq.base.text.shell_commands import quoted
from raftq.cli.framework.connect import with_client
from raftq.cli.framework.output import iso, print_json, print_text, print_warning
from raftq.cli.framework.shared_options import DEFAULT_SERVERS, JsonOption, ServerOptions, choice
from raftq.cli.messages.job_text import (
    AnyQueueArgument,
    QueueOption,
    TaskOption,
    arguments_map,
    chosen_queues,
    job_map,
    no_worker_text,
    shortened,
    suggest_task,
)
from raftq.client.administration.queue_listings import QueueStats
from raftq.client.client import AsyncClient
from raftq.errors import AccessDenied, RaftqError
from raftq.jobs.calls.census import SuccessList, SuccessSearch, newest_first
from raftq.jobs.calls.finding import JobFinder
from raftq.jobs.calls.flows.overview import listed_arguments
from raftq.jobs.calls.job_messages import JobId
from raftq.jobs.calls.job_queues import lacks_worker, may_have_successes, may_hold_messages
from raftq.jobs.calls.job_state import JOB_STATES_BY_MESSAGE_STATE
from raftq.jobs.calls.job_summary import LISTED_STATES, STATES, MessageLocation, SeenJob
from raftq.jobs.calls.scan import FOREIGN_MAX, JobListing, JobScan, JobSelection
from raftq.jobs.calls.schedule_search import NO_WORKER, REMOVED, UNKNOWN, ScheduleSearch, SeenSchedule
from raftq.jobs.calls.value_limits import TOO_LARGE, whole_decoded_bytes

KEPT_BYTES_MAX: Final = 64 * MIB
_SMALL_BYTES: Final = 4 * KIB
"""Arguments of this size are always kept, because a request for each would make long lists slow."""
_ABSENT_ARGUMENTS: Final[dict[str, Any]] = {"args": [TOO_LARGE], "kwargs": {}, "argument_names": []}

SEARCHED_MAX: Final = 500_000
"""Succeeded jobs are looked for among this many of a queue's finished messages."""
_PAGE_BYTES: Final = 16 * MIB
"""Unfinished jobs are turned into rows once their messages take this much memory."""
_UNORDERED_MAX: Final = 500
"""A leader lists the states of this many messages in one response."""
_RANKS: Final = {"dead": 0, "retrying": 1, "running": 2}


class JobRow(NamedTuple):
    """A listed job, with its `line` of text or its JSON `fields`."""

    id: JobId
    place: MessageLocation
    state: str
    enqueued_at: float
    line: str = ""
    fields: dict[str, Any] | None = None
    arguments_at: MessageLocation | None = None
    """The job's message, if `fields` lacks the arguments."""
    kept_bytes: int = 0


class RowMaker:
    """Makes the rows of one list.

    A few compressed bytes in a queue can be a call of 16 MiB, so the list keeps no message. It keeps a short line
    for text. For JSON it keeps arguments up to a total size, and reads the others again when it prints them.
    """

    def __init__(self, *, as_json: bool) -> None:
        self._as_json = as_json
        self._free_bytes = KEPT_BYTES_MAX

    def row_of(self, job: SeenJob) -> JobRow:
        row = JobRow(job.id, job.place, job.state, job.enqueued_at)
        if not self._as_json:
            return row._replace(line=_line_of(job))
        message = job.held.message
        size = whole_decoded_bytes(message.body)
        if size <= max(self._free_bytes, _SMALL_BYTES):
            self._free_bytes -= size
            return row._replace(fields=job_map(job))
        location = MessageLocation(message.queue, message.partition, message.offset)
        return row._replace(fields=job_map(job, _ABSENT_ARGUMENTS), arguments_at=location)


async def read_arguments(finder: JobFinder, row: JobRow) -> dict[str, Any] | None:
    """Return the fields that a row lacks, or None if its message is gone. Raises: RaftqError."""
    if row.arguments_at is None:
        return {}
    job = await finder.at(row.arguments_at)
    # A dead letter that has been retried meanwhile has another position in its id.
    return arguments_map(job) if job and job.id.token == row.id.token else None


def _line_of(job: SeenJob) -> str:
    """Return a job's line. A table would fold the ids on a terminal, so that they could not be copied."""
    # Its sender chose the last part of the id, and users paste it into commands.
    parts = [quoted(str(job.id)), f"{job.state:9}", f"{job.call.task}({shortened(listed_arguments(job))})"]
    if job.due:
        parts.append(f"due {iso(job.due)}")
    if job.state == "succeeded":
        parts.append(f"enqueued {iso(job.enqueued_at)}")
    if job.state in {"dead", "retrying"}:
        parts.append(shortened(": ".join(filter(None, (job.cause, job.detail.error)))))
    return "  ".join(parts)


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


def list_jobs(
    name: AnyQueueArgument = None,
    queue: QueueOption = None,
    task: TaskOption = None,
    state: Annotated[
        str | None,
        typer.Option("--state", help="Only this state.", **choice((*LISTED_STATES, *JOB_STATES_BY_MESSAGE_STATE))),
    ] = None,
    limit: Annotated[int, typer.Option("--limit", "-n", min=0, help="Maximum number to show; 0 shows all.")] = 0,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """List unfinished and dead jobs, the failing ones first, or recent successes. Nothing is consumed.

    Successes come from what the log still holds, the newest first, and a last line says how far back that is.

    ```
    raftq job list
    raftq job list --state succeeded --task shop.nightly_report
    raftq job list default --task shop.charge --state dead --json
    ```
    """
    if name is not None and queue not in {None, name}:
        raise typer.BadParameter("give either QUEUE or --queue")
    found = _JobList(
        name=queue if name is None else name,
        task=task,
        state=state and JOB_STATES_BY_MESSAGE_STATE.get(state, state),
        limit=limit or None,
        rows=RowMaker(as_json=as_json),
    )

    async def read(client: AsyncClient) -> list[SeenSchedule]:
        queues = await chosen_queues(client, found.name, found.warnings)
        await found.read(JobScan(client), queues)
        if as_json:
            await found.print_as_json(JobFinder(client))
        if found.name or task or state or as_json:
            return []
        return await find_schedules(client, queues, found.warnings)

    schedules = with_client(servers, read)
    if found.jobs and not as_json:
        for job in found.jobs:
            print_text(job.line)
    elif not as_json:
        subject = f"{found.name} has" if found.name else "found"
        print_text(f"{subject} no {'such' if task or state else 'unfinished or dead'} jobs")
    if schedules:
        print_text("")
        print_schedules(schedules)
    for successes in found.searched:
        _print_search_range(successes, found.jobs, as_json=as_json)
    for text in found.warnings:
        print_warning(text, as_json=as_json)
    suggest_task(task, found.seen_tasks, as_json=as_json)


@dataclass(slots=True, kw_only=True)
class _JobList:
    """Collects the jobs that match the options, and warnings about what was left out."""

    name: str | None
    task: str | None
    state: str | None
    limit: int | None
    rows: RowMaker
    jobs: list[JobRow] = field(default_factory=list)
    searched: list[SuccessList[JobRow]] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    seen_tasks: set[str] = field(default_factory=set)
    has_more: bool = False

    async def read(self, scan: JobScan, queues: list[QueueStats]) -> None:
        """Collect the jobs of `queues`. Unless the user named the queue, an unreadable one only causes a
        warning.

        Raises: RaftqError.
        """
        add = self._add_successes if self.state == "succeeded" else self._add_unfinished
        for queue in queues:
            try:
                tasks = await add(scan, queue)
            except RaftqError as error:
                if self.name:
                    raise
                self.warnings.append(f"left out {queue.name}: {error}")
                continue
            self.seen_tasks |= tasks
            if (tasks or self.name) and lacks_worker(queue):
                self.warnings.append(no_worker_text(queue.name))
            if self.limit is not None and len(self.jobs) > 2 * self.limit:
                self._keep_first()
        self._keep_first()
        self.warnings += [f"the dead jobs in {each} need the receive permission" for each in scan.denied]
        if self.has_more:
            self.warnings.append(f"these are the first {len(self.jobs)}; --limit 0 lists all")

    async def print_as_json(self, finder: JobFinder) -> None:
        """Print the jobs, with only one job's large arguments in memory at a time. Raises: RaftqError."""
        for job in self.jobs:
            assert job.fields is not None
            arguments = await read_arguments(finder, job)
            if arguments is None:
                self.warnings.append(f"the arguments of {job.id} have left the log meanwhile")
            print_json(job.fields | (arguments or {}))

    def _keep_first(self) -> None:
        """Sort the jobs, and drop those beyond the limit."""
        if self.state == "succeeded":
            self.jobs.sort(key=newest_first)
        elif not self.name:
            # A job in a dead-letter queue is found through both of its queues.
            distinct = {job.id: job for job in self.jobs}
            self.jobs = sorted(distinct.values(), key=lambda job: job.state not in {"dead", "retrying"})
        if self.limit is not None and len(self.jobs) > self.limit:
            self.has_more = True
            del self.jobs[self.limit :]

    @property
    def _foreign_max(self) -> float:
        """How many messages that are not jobs may be read from a queue before it is left out."""
        return math.inf if self.name or self.limit is None else FOREIGN_MAX

    async def _add_unfinished(self, scan: JobScan, queue: QueueStats) -> set[str]:
        """Add the queue's unfinished and dead jobs. Return the names of the tasks that were seen."""
        if not self.name and not may_hold_messages(queue):
            return set()
        selection = JobSelection(queue.name, self.task, (self.state,) if self.state else STATES)
        listing = JobListing(max_bytes=_PAGE_BYTES, foreign_max=self._foreign_max)
        unordered_max = min(self.limit or _UNORDERED_MAX, _UNORDERED_MAX)
        legs = await scan.legs(queue.name, selection.states, stats=queue, unordered_max=unordered_max)
        rows: dict[JobId, JobRow] = {}  # A job that changes its state can be on two pages.
        while True:
            await scan.fill(listing, legs, selection, self.limit and self.limit - len(rows))
            rows |= {job.id: self.rows.row_of(job) for job in listing.jobs if job.id not in rows}
            if listing.next is None or not listing.jobs or len(rows) == self.limit:
                break
            listing.start_next_page()
        self._check_readable(queue.name, readable=listing.examined, unreadable=listing.unreadable)
        self.jobs += sorted(rows.values(), key=lambda row: _RANKS.get(row.state, len(_RANKS)))
        if listing.next is not None and listing.seen_tasks:  # `next` is set if it stopped early.
            self.has_more = True
        elif listing.next is not None:
            self._warn_of_foreign(queue.name)
        return listing.seen_tasks

    async def _add_successes(self, scan: JobScan, queue: QueueStats) -> set[str]:
        """Add the queue's succeeded jobs. Return the names of the tasks that were seen."""
        if not self.name and not may_have_successes(queue):
            return set()
        search = SuccessSearch(scan, queue.name, self.task)
        found = SuccessList(search, self.limit, keep=self.rows.row_of)
        messages_max = math.inf if self.limit is None else SEARCHED_MAX
        await found.fill(messages_max, min(messages_max, self._foreign_max))
        readable = search.examined - search.unreadable
        self._check_readable(queue.name, readable=readable, unreadable=search.unreadable)
        self.jobs += found.jobs
        self.has_more |= found.is_full and found.next_ends is not None
        if self.name or search.seen_tasks or not search.examined:
            self.searched.append(found)
        elif not search.is_complete:
            self._warn_of_foreign(queue.name)
        if search.unknown:
            self.warnings.append(f"{queue.name} does not know the outcome of {search.unknown} of its jobs")
        return search.seen_tasks

    def _warn_of_foreign(self, queue: str) -> None:
        self.warnings.append(
            f"left out {queue} after {FOREIGN_MAX:,} messages that are no jobs; name it to search further"
        )

    def _check_readable(self, queue: str, *, readable: int, unreadable: int) -> None:
        """Warn if some messages could not be decrypted or decoded.

        Raises: AccessDenied if none could.
        """
        if unreadable and not readable:
            raise AccessDenied("no message can be decrypted or decoded; give the queue's key with encryption_keys")
        if unreadable:
            self.warnings.append(f"{unreadable} of the messages cannot be decrypted or decoded in {queue}")


def _print_search_range(found: SuccessList[JobRow], shown: list[JobRow], *, as_json: bool) -> None:
    """Say how far back the search went. With JSON, standard output has only jobs."""
    queue = found.search.queue
    # `next_ends` is where a longer search would continue.
    since, is_complete = found.since, found.next_ends is None
    # The newer jobs of other queues may have filled the list.
    if sum(job.place.queue == queue for job in shown) < len(found.jobs):
        since, is_complete = max(since or 0, shown[-1].enqueued_at), False
    text = f"{queue}: the log holds no finished jobs"
    if since is not None:
        rest = "the log holds no older ones" if is_complete else "--limit 0 searches the whole log"
        text = f"{queue}: searched the finished jobs enqueued since {iso(since)}; {rest}"
    if as_json:
        fields = {"note": text, "queue": queue, "since": since, "is_complete": is_complete}
        sys.stderr.write(json.dumps(fields) + "\n")
    else:
        print_text(text)
