"""A federated client skips and redelivers each message in its own cluster."""

import pytest
from federation_world import numbered, simulate, take_all

from raftq.errors import InvalidArgument


def test_a_receipt_names_its_part_and_a_pair_needs_one():
    async def scenario(_, client):
        await client.create_queue("q", clusters=["a", "b"], retain="log")
        receipts = list(await client.send_many("q", numbered(20), keys=numbered(20)))
        with pytest.raises(InvalidArgument, match="cluster="):
            await client.skip("q", [(0, 0)])
        assert (await client.skip("q", receipts, cluster="a")).outcomes == tuple(
            "skipped" if each.cluster == "a" else "unknown" for each in receipts
        )
        assert (await client.redeliver("q", receipts)).outcomes == tuple(
            "redelivered" if each.cluster == "a" else "waiting" for each in receipts
        )
        assert len(await take_all(client)) == 20

    simulate(scenario, members="ab")
