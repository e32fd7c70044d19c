"""The `--keep-for` option of `raftq archive`, which deletes archived history older than a duration.

This module parses the duration, previews the deletion for `--dry-run`, and asks the user before most of an
archive is deleted. An archive stores and deletes each Raft log in intervals: ranges of consecutive entries.
"""

import typer

from raftq.archive.archiver import check_keep_for
from raftq.archive.pruning import PrunePreview, preview
from raftq.archive.reader import read_chain
from raftq.archive.repository import ArchiveRepository
from raftq.base.env.clock import RealClock
from raftq.base.limits import MIB, SECOND
from raftq.base.text.plurals import counted
from raftq.base.text.units import parse_duration_with_unit
from raftq.cli.framework.output import iso, print_note, print_result
from raftq.copies.backup.store import Store
from raftq.errors import InvalidArgument


def parse_keep_for(text: str) -> float:
    """Return the duration in seconds. Raises: InvalidArgument."""
    seconds = parse_duration_with_unit(text, "--keep-for")
    check_keep_for(seconds)
    return seconds


def _preview(store: Store, keep_seconds: float) -> PrunePreview:
    contents = read_chain(ArchiveRepository(store)).contents()
    return preview(contents, RealClock().wall() - int(keep_seconds * SECOND))


def _describe(store: Store, found: PrunePreview) -> str:
    text = (
        f"--keep-for would delete {found.intervals:,} of {counted(found.all_intervals, 'interval', grouped=True)} "
        f"({found.bytes / MIB:.1f} of {found.all_bytes / MIB:.1f} MiB) from {store}"
    )
    return text + (f", with entries up to {iso(found.until / SECOND)}" if found.until else "")


def show_preview(store: Store, keep_seconds: float, *, as_json: bool) -> None:
    """Print what `--keep-for` would delete.

    Raises: InvalidArgument if the store is not a log archive.
    """
    if not ArchiveRepository(store).exists():
        raise InvalidArgument(f"{store} is not a log archive; check the DEST")
    found = _preview(store, keep_seconds)
    print_result(
        as_json,
        _describe(store, found),
        archive=str(store),
        dry_run=True,
        pruned=found.intervals,
        pruned_bytes=found.bytes,
        pruned_until=iso(found.until / SECOND) if found.until else None,
        intervals=found.all_intervals,
    )


def confirm_large_prune(store: Store, keep_seconds: float) -> None:
    """Ask the user for confirmation if `--keep-for` would delete most of the archive.

    Raises: InvalidArgument if the user declines.
    """
    found = _preview(store, keep_seconds)
    if found.is_most:
        print_note(_describe(store, found))
        if not typer.confirm("Delete them?", err=True):
            raise InvalidArgument("not confirmed; nothing was archived or deleted")
