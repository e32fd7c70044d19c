"""Puts a part of today's simulator into a copy of release 0.8.0, whose packages have their earlier paths."""

import shutil

from compat_processes import CURRENT

from raftq.compat import NESTED


def overlay(release, tree, *patterns):
    """Copy `release` to `tree`, and add the files of today's `raftq/sim` that match the patterns."""
    shutil.copytree(release / "raftq", tree / "raftq")
    for pattern in patterns:
        for source in (CURRENT / "raftq/sim").glob(pattern):
            text = source.read_text()
            for old, new in NESTED.items():
                text = text.replace(f"from {new}.", f"from {old}.").replace(f"from {new} ", f"from {old} ")
            target = tree / source.relative_to(CURRENT)
            target.parent.mkdir(exist_ok=True)
            target.write_text(text)
