"""Finds the files in a store that its archive does not know."""

import re
from collections.abc import Iterable, Sequence
from typing import Final

from raftq.archive import version_1
from raftq.archive.contents import Contents
from raftq.archive.format import DRAFT_NAME, HEAD, NEWEST_PRUNE, RECORD_NAME
from raftq.archive.repository import VERSION_1_CATALOG

_OTHERS: Final = re.compile(r"audits/\d+-\d+|locks/archive-[\w-]+")
_EXAMPLES: Final = 3


def find_strays(names: Iterable[str], contents: Contents) -> list[str]:
    """They may be leftovers of a kill, or the only evidence of records that were lost."""
    known = contents.file_names()
    known.update(contents.pruned_files, (HEAD, NEWEST_PRUNE, VERSION_1_CATALOG, version_1.BARRIER))
    return sorted(name for name in names if name not in known and not _is_own(name, contents))


def _is_own(name: str, contents: Contents) -> bool:
    if draft := DRAFT_NAME.fullmatch(name):
        return int(draft[1]) <= contents.number + 1
    return bool(RECORD_NAME.fullmatch(name) or _OTHERS.fullmatch(name))


def describe_strays(strays: Sequence[str]) -> str:
    shown = ", ".join(strays[:_EXAMPLES])
    more = f" and {len(strays) - _EXAMPLES:,} more" if len(strays) > _EXAMPLES else ""
    return f"no record names the files {shown}{more}"
