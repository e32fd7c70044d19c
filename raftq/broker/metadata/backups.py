"""Applies the backup lease: an expiring lock in the metadata, which a running backup renews so that no partition
move and no other backup can start.
"""

from msgspec.structs import replace

from raftq.broker.metadata import commands
from raftq.broker.metadata.tables import Tables
from raftq.errors import Busy


def set_backup_lease(tables: Tables, command: commands.LeaseBackup) -> None:
    """Take, renew or end the lease for the backup `run`. `cut_at` is the time that a completed one captured."""
    row = tables.backup
    if row.run != command.run and command.until:
        check_none_running(tables, command.now)
    if row.run == command.run or command.until:
        row = replace(row, run=command.run, until=command.until)
    tables.put_backup(replace(row, cut_at=command.cut_at or row.cut_at))


def check_none_running(tables: Tables, now: int) -> None:
    """Raise Busy if a backup has the lease at the time `now`."""
    if tables.backup.is_running(now):
        raise Busy("a backup is running; retry when it has finished", retry_after=1)
