"""A data directory written by release 0.1.0 (`compat_features.py write`) opens whole."""

import asyncio
import json

import compat_features
import pytest
from compat_archive import replayed, unpack
from compat_processes import FIRST, HERE

from raftq.base.limits import AUTOMATIC_LEVEL
from raftq.embedded import Node
from raftq.errors import UnsupportedVersion


@pytest.fixture
def data(tmp_path):
    unpack(HERE / f"data-{FIRST}.tar.xz", tmp_path)
    return tmp_path / "n1"


def node_on(data, **options):
    return Node("n1", data=data, listen="127.0.0.1:0", members={"n1": "127.0.0.1:0"}, **options)


def test_released_entries_replay_to_the_released_digests(data):
    digests = json.loads((data.parent / "digests.json").read_text())
    assert len(digests) == 4
    for group, (index, digest) in digests.items():
        machine = replayed(data, int(group), index)
        assert (machine.level, machine.digest().hex()) == (1, digest)
        machine.restore(machine.snapshot())
        assert machine.digest().hex() == digest


@pytest.mark.parametrize("level", [1, 2])
def test_every_feature_survives_in_snapshots_and_logs(data, level):
    assert list(data.glob("group-0/*snap*"))
    assert list(data.glob("group-1/*snap*"))

    async def main():
        async with node_on(data, max_feature_level=level) as node:
            async with compat_features.connect(f"raftq://{node.client_address}") as client:
                await compat_features.check(client, "snapshot-")
                await compat_features.check(client, "log-")
                assert (await client.status())["feature_level"] == level
            groups = node.server.host.groups.values()
            assert {group.machine.level for group in groups} == {level}
            metadata = node.server.host.groups[0]
            return metadata.applied_index, metadata.machine.digest()

    index, digest = asyncio.run(main())
    assert replayed(data, 0, index).digest() == digest


def test_a_node_below_the_stored_level_refuses_to_start(data):
    refusal = f"needs feature level {AUTOMATIC_LEVEL}.*`max_feature_level`"

    async def main():
        async with node_on(data):
            pass
        with pytest.raises(UnsupportedVersion, match=refusal):
            await node_on(data, max_feature_level=1).start()
        async with node_on(data):
            pass

    asyncio.run(main())
