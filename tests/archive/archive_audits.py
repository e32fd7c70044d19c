"""Audits a simulated cluster's log archive without a JVM."""

from raftq.archive.repository import ArchiveRepository
from raftq.spark.audit_report import AUDITS
from raftq.spark.audits.archives.archive_audit import ArchiveAudit
from raftq.spark.audits.archives.expectations import Expectations
from raftq.spark.task_runner import IN_PROCESS, no_progress


def planned(store, now=2**62, only=AUDITS, **options):
    """The simulated clocks are not the real one."""
    expected = {name: options.pop(name) for name in Expectations._fields if name in options}
    job = ArchiveAudit(ArchiveRepository(store), list(only), expectations=Expectations(**expected), now=now, **options)
    return lambda: job.run(IN_PROCESS, no_progress)


def audit(store, **options):
    return planned(store, **options)()
