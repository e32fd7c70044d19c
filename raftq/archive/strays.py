"""Finds the strays in a log archive: files that none of its records name. The archiver and audits report them.

A kill between an upload and its record leaves one, but so does the loss of a record, and then the stray may be the
only copy of its entries. So `--keep-for` treats it like a recorded file, and no message outlasts that time in one:

1. A stray goes only after a record has pruned the interval in its name.
2. Its own entries must be too old as well. After a loss of records, another interval has taken that number.
3. A file that does not match the digest in its name is not the archiver's, and stays.
4. A temporary file of an interrupted write never was part of the archive, and goes at once.
"""

import re
from collections.abc import Iterable, Sequence
from typing import Final

from raftq.archive import legacy
from raftq.archive.contents import ArchiveContents
from raftq.archive.format import DRAFT_NAME, FILE_NAME, HEAD, NEWEST_PRUNE, RECORD_NAME, digest_of
from raftq.archive.repository import ArchiveRepository, read_or_none
from raftq.base.ids import GroupId
from raftq.base.text.plurals import abridged

_AUDIT_RESULT_OR_LOCK: Final = re.compile(r"audits/\d+-\d+|locks/archive-[\w-]+")
_TEMPORARY: Final = re.compile(r"(archive|chain|log-\d+)/\.[a-z0-9_]{8}")
"""The names under which `DirectoryStore` writes, in the folders to which only the archiver writes."""
_EXAMPLES: Final = 3


def find_strays(names: Iterable[str], contents: ArchiveContents) -> list[str]:
    expected = contents.file_names()
    expected.update(contents.pruned_files)
    expected.update((HEAD, NEWEST_PRUNE, *legacy.LEFTOVERS))
    unnamed = (name for name in names if name not in expected)
    return sorted(name for name in unnamed if not _is_bookkeeping(name, contents))


def find_pruned_strays(repository: ArchiveRepository, contents: ArchiveContents) -> dict[str, int]:
    """The strays that may go once they are old enough, each with the log time of its newest entry, or 0."""
    store = repository.store
    pruned = {}
    for name in find_strays((name for name, _size in store.walk()), contents):
        if _TEMPORARY.fullmatch(name):
            pruned[name] = 0
        elif (file := FILE_NAME.fullmatch(name)) is not None:
            group = GroupId(int(file["group"]))
            is_pruned = int(file["number"]) < contents.firsts.get(group, 0)
            data = read_or_none(store, name) if is_pruned else None
            if data is not None and digest_of(data).startswith(file["digest"]):
                pruned[name] = repository.newest_log_time(group, data) if file["kind"] == "entries" else 0
    return pruned


def _is_bookkeeping(name: str, contents: ArchiveContents) -> bool:
    """Whether it is a file that records never name: a record, a draft, a saved audit result or a lock."""
    if (draft := DRAFT_NAME.fullmatch(name)) is not None:
        # A draft for a record beyond the next one is left from records that are gone.
        return int(draft["number"]) <= contents.number + 1
    return bool(RECORD_NAME.fullmatch(name) or _AUDIT_RESULT_OR_LOCK.fullmatch(name))


def describe_strays(strays: Sequence[str]) -> str:
    return f"no record names the files {abridged(strays, _EXAMPLES, grouped=True)}"
