"""The commands for standby queues: copies on a second cluster, which serve no client until they are promoted.

`follow` runs and reports on `raftq mirror --standby`, which keeps the copies up to date. `raftq queue
promote` puts them into service when the primary cluster is lost.
"""

import asyncio
import signal
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from raftq.base.env.signals import stop_on_signal
from raftq.base.limits import SECOND
from raftq.base.task_groups import race
from raftq.base.text.quantities import abridged, counted
from raftq.base.text.restore_warnings import hands_out_versions
from raftq.cli.framework.connect import with_client
from raftq.cli.framework.output import iso, print_failure, print_json, print_note, print_result, print_warning
from raftq.cli.framework.progress_bars import ProgressBar
from raftq.cli.framework.shared_options import DEFAULT_SERVERS, JsonOption, ServerOptions
from raftq.cli.framework.suggestions import print_next_steps, step_maps
from raftq.cli.framework.tables import print_table
from raftq.client.administration import cluster_admin
from raftq.client.client import AsyncClient
from raftq.copies.backup.next_steps import after_promotion
from raftq.errors import InvalidArgument

if TYPE_CHECKING:
    from raftq.base.wire.operations import StandbyStatus
    from raftq.copies.standby.mirror_progress import StandbyProgress
    from raftq.copies.standby.standby_mirror import StandbyMirror

_SHUTDOWN_SECONDS: Final = 10.0
_REPORT_SECONDS: Final = 1.0
_NAMES_SHOWN: Final = 10


def promote(
    names: Annotated[
        list[str] | None, typer.Argument(metavar="QUEUE...", help="Names or patterns, such as 'orders.*'.")
    ] = None,
    everything: Annotated[bool, typer.Option("--all", help="All standby queues.")] = False,
    force: Annotated[bool, typer.Option("--force", help="Open queues empty if they have no complete copy.")] = False,
    while_copying: Annotated[
        bool, typer.Option("--while-copying", help="Promote although a mirror is still copying new sends.")
    ] = False,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Put standby queues and their dead-letter queues into service. It is safe to repeat.

    It needs neither the primary nor the mirror, and no mirror can change the queues afterwards.
    It is refused while a mirror is still copying new sends, because the primary is then in use.
    Promote queues that belong together in one command: they are then copies of one cut.
    New messages get offsets above all that the primary can have used.
    It names the queues that have no copy, and then exits with 1 unless you give --force.
    Scheduled messages keep their times. It ends with the next steps, such as the next backup.

    ```
    raftq queue promote orders --url raftq://west:7400
    raftq queue promote --all --url raftq://west:7400
    ```
    """
    if bool(names) == everything:
        raise typer.BadParameter("give the names of queues, or --all")

    async def work(client: AsyncClient) -> cluster_admin.Promotion:
        router = client._router  # noqa: SLF001 - `cluster.promote` returns all queues or none.
        return await cluster_admin.promote(
            router, client.timeout, names or ["*"], force=force, while_copying=while_copying
        )

    promotion = with_client(servers, work)
    if promotion.promoted:
        _print_promoted(promotion, servers.url, as_json=as_json)
    try:
        promotion.check()
    except InvalidArgument as error:
        print_failure(error, as_json=as_json, is_partial=bool(promotion.promoted))
        raise typer.Exit(1) from None


def _print_promoted(promotion: cluster_admin.Promotion, url: str, *, as_json: bool) -> None:
    rows = sorted(promotion.promoted, key=lambda row: row["name"])
    steps = after_promotion(is_secured=promotion.is_secured)
    # A copy has all that was confirmed before `cut_at`. `generation` numbers its complete updates.
    times = [iso(row["cut_at"] / SECOND) if row["generation"] else None for row in rows]
    if note := _older_copies_note(rows):
        print_note(note)
    for warning in promotion.warnings():
        print_warning(warning, as_json=as_json)
    if as_json:
        positions_warning = promotion.positions_warning
        for row, time in zip(rows, times, strict=True):
            print_json(
                {
                    "name": row["name"],
                    "promoted": True,
                    "as_of": time,
                    "next_offsets": row["ends"],
                    "versions_void": promotion.reuses_offsets and hands_out_versions(row["queue"]["config"]),
                    "positions_warning": positions_warning,
                    "creator": row["queue"].get("creator"),
                    "next_steps": step_maps(steps, url),
                }
            )
        return
    print_table(
        ("promoted", "as of", "copied up to"),
        [
            (row["name"], time or "(empty)", " ".join(map(str, row["ends"])))
            for row, time in zip(rows, times, strict=True)
        ],
    )
    print_next_steps(steps, url)


def _older_copies_note(rows: "list[StandbyStatus]") -> str | None:
    """Return a warning about copies that are older than others from the same primary, or None."""
    copies = [row for row in rows if row["generation"]]
    newest: dict[str, int] = {}
    for row in copies:
        newest[row["source"]] = max(row["cut_at"], newest.get(row["source"], 0))
    if older := [row["name"] for row in copies if row["cut_at"] < newest[row["source"]]]:
        return (
            f"warning: the copies of {', '.join(older)} are older than the others; messages that "
            "passed to them from the others in the meantime are missing"
        )
    return None


async def follow(job: "StandbyMirror", patterns: str, *, once: bool, as_json: bool) -> None:
    """Run the mirror and report on it, until it ends or is stopped."""
    stopping, progress = asyncio.Event(), job.progress
    noted: set[str] = set()

    def note_news() -> None:
        nonlocal noted
        notes = _notes(progress, patterns)
        for note in notes:
            if note not in noted:
                print_note(note)
        noted = set(notes)

    async def report() -> None:
        with ProgressBar() as bar:
            if not as_json:
                bar.phase(f"following {patterns}")
            while True:
                await asyncio.sleep(_REPORT_SECONDS)
                note_news()
                bar.advance(progress.generations, _summary(progress))
                if as_json and not once:
                    print_json(_as_map(progress, patterns))

    numbers = () if once else (signal.SIGTERM,)
    with stop_on_signal(stopping.set, seconds=_SHUTDOWN_SECONDS, numbers=numbers):
        await race([lambda: job.run(once=once), report, stopping.wait])
    if once and stopping.is_set():
        print_note("interrupted; the standby may be behind")
        raise typer.Exit(130)
    note_news()
    print_result(as_json, _summary(progress), **_as_map(progress, patterns))


def _creator_notes(progress: "StandbyProgress") -> list[str]:
    """Return a note for each user who created queues on the primary, and is not their creator on the standby.

    There is one note per user, not per queue, because a user may have thousands of queues.
    """
    queues: dict[str, list[str]] = {}
    for name, each in progress.queues.items():
        if each.missing_creator:
            queues.setdefault(each.missing_creator, []).append(name)
    return [
        f"these standby queues do not count against the quota of their creator {creator!r}: "
        f"{abridged(names, _NAMES_SHOWN)}; if they should, give the standby such a user with room "
        "for them, and delete them there to copy them again"
        for creator, names in queues.items()
    ]


def _notes(progress: "StandbyProgress", patterns: str) -> list[str]:
    notes = [f"{name} is not followed: {text}" for name, text in progress.problems.items()]
    notes += [
        f"the standby of {name} has no dead-letter queue: {each.warning}"
        for name, each in progress.queues.items()
        if each.warning
    ]
    notes += [
        f"the standby of {name} is not in the groups of the queues that share its transactions; "
        "delete it there, and the mirror copies it into those"
        for name in progress.split
    ]
    notes += _creator_notes(progress)
    if progress.error:
        notes.append(f"retrying: {progress.error}")
    elif not progress.queues:
        notes.append(f"no queue matches {patterns!r} yet")
    return notes


def _summary(progress: "StandbyProgress") -> str:
    seconds = progress.largest_lag_seconds()
    lag = "first copy in progress" if seconds is None else f"lag {seconds:.1f} s"
    if progress.is_full:
        lag = f"the standby is full, {lag}"
    return (
        f"queues: {len(progress.followed):,}, {lag}, {counted(progress.lag_messages(), 'message', grouped=True)} "
        f"behind, {progress.copied_bytes:,} bytes copied"
    )


def _as_map(progress: "StandbyProgress", patterns: str) -> dict[str, Any]:
    queues = [
        {
            "name": name,
            "lag": each.messages,
            "lag_seconds": progress.lag_seconds(name),
            "problem": each.problem,
            "missing_creator": each.missing_creator,
        }
        for name, each in sorted(progress.queues.items())
    ]
    return {
        "queue": patterns,
        "lag": progress.lag_messages(),
        "lag_seconds": progress.largest_lag_seconds(),
        "copied_bytes": progress.copied_bytes,
        "error": progress.error,
        "split": progress.split,
        "standby_is_full": progress.is_full,
        "queues": queues,
        "orphans": progress.orphans,
    }
