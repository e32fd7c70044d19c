"""A client whose token has expired blames the token, and not the nodes."""

import asyncio

import pytest
from fake_server import run

from raftq.client.lifetime import announce_outages
from raftq.errors import CredentialsExpired


@pytest.fixture(autouse=True)
def refused_logins(monkeypatch):
    """Each handshake takes a while, so that the last attempt of a call ends before its refusal."""

    async def refuse(*_):
        await asyncio.sleep(0.9)
        raise CredentialsExpired("the token has expired")

    monkeypatch.setattr("raftq.client.transport.connection_pool.open_connection", refuse)


def test_the_errors_and_one_notice_name_the_token(caplog):
    async def scenario(cluster):
        client = cluster.client(timeout=3)
        announce_outages(client)
        for _ in range(3):
            with pytest.raises(CredentialsExpired):
                await client.list_queues()
        await client.close()

    run(scenario)
    [notice] = [each for each in caplog.messages if "waiting for the raftq cluster at n1" in each]
    assert notice.endswith(": the token has expired")
