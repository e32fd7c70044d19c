"""docs/PROTOCOL.md names everything that the code knows: kinds, operations and their fields, bounds."""

from pathlib import Path

import pytest

from raftq.base.limits import MAX_FRAME_BYTES
from raftq.base.wire.frames import KIND_NAMES, REPLIES
from raftq.base.wire.operations import NODE_OPERATIONS, OPERATIONS

DOCUMENT = (Path(__file__).parents[3] / "docs" / "PROTOCOL.md").read_text(encoding="utf-8")


@pytest.mark.parametrize("kind", KIND_NAMES)
def test_every_kind(kind):
    name = KIND_NAMES[kind]
    if kind < 64:
        row = next(line for line in DOCUMENT.splitlines() if line.startswith(f"| {kind} |"))
        assert name in row
        for reply in REPLIES.get(kind, ()):
            assert KIND_NAMES[reply] in row.rpartition("|")[0].rpartition("|")[2]
    else:
        assert f"{name} ({kind})" in DOCUMENT


def test_every_operation():
    for name, operation in (OPERATIONS | NODE_OPERATIONS).items():
        begin = DOCUMENT.index(f"**`{name}`** ({operation.executor}")
        text = DOCUMENT[begin : DOCUMENT.index("\n\n", begin)].replace("?:", ":")
        assert all(f"{field}: " in text for field in operation.request.__annotations__), name


def test_the_frame_limit():
    assert f"{MAX_FRAME_BYTES:,}" in DOCUMENT
