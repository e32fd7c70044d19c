"""Finds the strays in a log archive: files that none of its records name. The archiver and audits report them.

Strays are never deleted. A kill between an upload and its record leaves one, but so does the
loss of a record, and then the stray may be the only copy of its entries.
"""

import re
from collections.abc import Iterable, Sequence
from typing import Final

from raftq.archive import compat
from raftq.archive.contents import ArchiveContents
from raftq.archive.format import DRAFT_NAME, HEAD, NEWEST_PRUNE, RECORD_NAME
from raftq.archive.repository import VERSION_1_CATALOG
from raftq.base.text.plurals import abridged

_AUDIT_RESULT_OR_LOCK: Final = re.compile(r"audits/\d+-\d+|locks/archive-[\w-]+")
_EXAMPLES: Final = 3


def find_strays(names: Iterable[str], contents: ArchiveContents) -> list[str]:
    expected = contents.file_names()
    expected.update(contents.pruned_files)
    expected.update((HEAD, NEWEST_PRUNE, VERSION_1_CATALOG, compat.BARRIER))
    unnamed = (name for name in names if name not in expected)
    return sorted(name for name in unnamed if not _is_bookkeeping(name, contents))


def _is_bookkeeping(name: str, contents: ArchiveContents) -> bool:
    """Whether it is a file that records never name: a record, a draft, a saved audit result or a lock."""
    if (draft := DRAFT_NAME.fullmatch(name)) is not None:
        # A draft for a record beyond the next one is left from records that are gone.
        return int(draft["number"]) <= contents.number + 1
    return bool(RECORD_NAME.fullmatch(name) or _AUDIT_RESULT_OR_LOCK.fullmatch(name))


def describe_strays(strays: Sequence[str]) -> str:
    return f"no record names the files {abridged(strays, _EXAMPLES, grouped=True)}"
