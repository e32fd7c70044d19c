"""Reads a data directory without changing it. docs/STORAGE_FORMAT.md describes what it returns."""

from raftq.log.storage.file_access import OfflineFile, OpenFile
from raftq.log.storage.offline_reader import (
    OPEN_FILES,
    FileScan,
    FileSummary,
    FoundEntry,
    LiveRange,
    Replica,
    ScanPlan,
    StoredSnapshot,
    entries_in,
    join_scan,
    plan_scan,
    read_replica,
)

__all__ = [
    "OPEN_FILES",
    "FileScan",
    "FileSummary",
    "FoundEntry",
    "LiveRange",
    "OfflineFile",
    "OpenFile",
    "Replica",
    "ScanPlan",
    "StoredSnapshot",
    "entries_in",
    "join_scan",
    "plan_scan",
    "read_replica",
]
