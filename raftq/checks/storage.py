"""Finds the risks of full disks and of missing or old backups, for `raftq cluster check`."""

from collections.abc import Iterator

from raftq.base.limits import SECOND
from raftq.checks.facts import Facts, known
from raftq.checks.remedies import Remedies, variable
from raftq.checks.report import Risk, time_text
from raftq.checks.thresholds import BACKUP_OLD_SECONDS


def disk_full(facts: Facts, remedies: Remedies) -> Iterator[Risk]:
    for name, disk in facts.each_disk():
        if disk["is_full"]:
            text = (
                f"The disk of {name} is full, so it refuses messages. Enlarge it or delete other files. "
                "Or set QUEUE to one whose backlog may be discarded, and run:"
            )
            yield Risk(text, remedies.raftq(f"queue purge {variable('QUEUE')}"))


def no_backup(facts: Facts, remedies: Remedies) -> Iterator[Risk]:
    if known(facts.cluster)["backup_at"] is None:
        yield _back_up("This cluster has never been backed up.", facts, remedies)


def backup_old(facts: Facts, remedies: Remedies) -> Iterator[Risk]:
    cluster = known(facts.cluster)
    backup_at = cluster["backup_at"]
    if backup_at is not None and abs(cluster["now"] - backup_at) > BACKUP_OLD_SECONDS * SECOND:
        yield _back_up(f"The last backup is from {time_text(backup_at)}.", facts, remedies)


def backup_command(facts: Facts, remedies: Remedies) -> str:
    # A directory holds the backups of one cluster, and a restored cluster is another.
    return remedies.raftq("backup create", f"raftq-backups-{facts.status['cluster'][:8]}")


def _back_up(text: str, facts: Facts, remedies: Remedies) -> Risk:
    advice = "Back it up every day, to a disk or bucket that no node uses:"
    return Risk(f"{text} {advice}", backup_command(facts, remedies))
