"""A data directory written by release 0.1.0 opens whole."""

import asyncio
import json

import compat_features
import pytest
from compat_archive import log_levels, replayed, unpack
from compat_processes import FIRST, HERE

from raftq.base.limits import LOWEST_LIVE_LEVEL
from raftq.embedded import Node


@pytest.fixture
def data(tmp_path):
    unpack(HERE / f"data-{FIRST}.tar.xz", tmp_path)
    return tmp_path / "n1"


def node_on(data):
    return Node("n1", data=data, listen="127.0.0.1:0", members={"n1": "127.0.0.1:0"})


def test_released_entries_replay_to_the_released_digests(data):
    digests = json.loads((data.parent / "digests.json").read_text())
    assert len(digests) == 4
    for group, (index, digest) in digests.items():
        machine = replayed(data, int(group), index)
        assert (machine.level, machine.digest().hex()) == (1, digest)
        machine.restore(machine.snapshot())
        assert machine.digest().hex() == digest


def test_every_feature_survives_in_snapshots_and_logs(data):
    assert list(data.glob("group-0/*snap*"))
    assert list(data.glob("group-1/*snap*"))

    async def main():
        async with node_on(data) as node:
            async with compat_features.connect(f"raftq://{node.client_address}") as client:
                await compat_features.check(client, "snapshot-")
                await compat_features.check(client, "log-")
                assert (await client.status())["feature_level"] == LOWEST_LIVE_LEVEL
            assert log_levels(node) == {LOWEST_LIVE_LEVEL}
            metadata = node.server.host.groups[0]
            return metadata.applied_index, metadata.machine.digest()

    index, digest = asyncio.run(main())
    assert replayed(data, 0, index).digest() == digest
