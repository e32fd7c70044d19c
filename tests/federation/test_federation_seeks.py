"""A subscription of a federated log seeks in every part."""

import pytest
from federation_world import numbered, simulate, take_all

from raftq.errors import InvalidArgument, QueueNotEmpty


def test_a_seek_reaches_every_part_or_none():
    async def scenario(_, client):
        await client.create_queue("q", clusters=["a", "b"], retain="log")
        await client.subscribe("q", "billing")
        await client.send_many("q", numbered(20), keys=numbered(20))
        with pytest.raises(QueueNotEmpty, match="would skip 20"):
            await client.seek("q", "billing", to="latest")
        with pytest.raises(InvalidArgument, match="cluster="):
            await client.seek("q", "billing", to="0/0")
        assert (await client.seek("q", "billing", to="latest", force=True)).skipped == 20
        assert (await client.seek("q", "billing", to="1h")).repeated == 20
        assert len(await take_all(client, subscription="billing")) == 20

    simulate(scenario, members="ab")
