"""The released clients are refused by a standby queue, and use it once it is promoted."""

import pytest
from compat_processes import FIRST, LAST_TWO, RELEASES, load_client
from support.server_world import CLIENT_PORT
from support.standby_world import Sites, sync

pytestmark = pytest.mark.simulation


@pytest.mark.parametrize(
    "commit", [pytest.param(each, marks=() if each in (FIRST, *LAST_TWO) else pytest.mark.soak) for each in RELEASES]
)
def test_a_released_client_is_told_to_promote(tree_of, commit, tmp_path, monkeypatch):
    released = load_client(tree_of(commit), f"standby_{commit}", tmp_path, monkeypatch)

    async def scenario(east, west):
        await east.create_queue("q", partitions=2)
        await east.send("q", b"old", key=b"k")
        await sync(east, west)
        async with released(f"raftq://w1:{CLIENT_PORT}", outside=sites.east.client_environment) as client:
            for refused in client.send("q", b"m"), client.receive("q", wait=20):
                with pytest.raises(Exception, match="raftq queue promote") as raised:
                    await refused
                assert not raised.value.retriable
            await west.cluster.promote("q")
            assert [each.body for each in await client.receive("q", wait=20)] == [b"old"]
            assert (await client.send("q", b"new", key=b"k")).offset == 1

    with Sites() as sites:
        sites.run(scenario)
