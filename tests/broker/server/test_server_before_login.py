"""Failed logins and idle sockets are cheap for a node, and lock nobody out."""

import asyncio
import hashlib
from contextlib import suppress
from dataclasses import replace

import pytest
import scramp
from support.secured_world import PASSWORD, SecuredWorld
from support.server_world import PEER_PORT

from raftq import AuthenticationFailed, Throttled
from raftq.base.limits import SECOND
from raftq.base.security import scram
from raftq.base.security.pending_connections import PendingConnections, Stage
from raftq.broker.server.access.login import CHECKS_PER_ROUND, ROUND_SECONDS


@pytest.fixture
def world():
    with SecuredWorld("n1") as world:
        yield world
        assert world.failures == []


async def log_in(world, user="admin", **options):
    async with world.client(user, **options) as client:
        return (await client.whoami()).name


def test_failures_under_other_names_do_not_delay_a_user(world):
    for number in range(120):
        with pytest.raises(AuthenticationFailed):
            world.wait(log_in(world, f"user{number % 24}", password="wrong"))
    assert world.wait(log_in(world, timeout=0.1)) == "admin"
    assert world.nodes["n1"].access.services.authenticator.failures["denied"] == 120


def test_guessing_is_slowed_and_the_user_still_gets_in(world):
    token = world.call(lambda client: client.create_token()).secret

    async def guess():
        while True:
            with suppress(AuthenticationFailed, Throttled):
                await log_in(world, password="wrong")

    async def scenario():
        guessers = [asyncio.ensure_future(guess()) for _ in range(40)]
        await asyncio.sleep(3)
        assert await log_in(world, token=token, timeout=0.1) == "admin"
        assert await log_in(world, timeout=15) == "admin"
        for each in guessers:
            each.cancel()
        await asyncio.gather(*guessers, return_exceptions=True)

    began = world.loop.now
    world.wait(scenario())
    failures = world.nodes["n1"].access.services.authenticator.failures
    seconds = (world.loop.now - began) / SECOND
    assert 40 < failures["denied"] <= 5 + seconds * (1 + CHECKS_PER_ROUND / ROUND_SECONDS)
    assert failures["throttled"]


def test_idle_sockets_make_room_for_users_and_peers():
    with SecuredWorld() as world:
        node, before = world.nodes["n2"], world.login(node="n2")
        node.context.config = replace(node.context.config, open_files=300)
        clients = [world.raw("n2") for _ in range(100)]
        peers = [world.raw("n2", PEER_PORT) for _ in range(100)]
        world.run(0.1)
        assert sum(not each.lost for each in clients) < 40
        assert sum(not each.lost for each in peers) == node.host.links.pending_limit
        assert world.wait(log_in(world, node="n2", timeout=0.2)) == "admin"
        assert before.ping()
        link = node.host.links.link("n1")
        epoch = link.epoch
        link.close("a test")
        world.until(lambda: link.epoch > epoch, 1)
        world.run(6)
        for port in (node.listener, node.host.links):
            assert port.pending.refused["evicted"] + port.pending.refused["timeout"] == 100
            assert not port.pending


@pytest.mark.parametrize(("host", "stage"), [("a", Stage.SILENT), ("a", Stage.LOGIN), ("b", Stage.TLS)])
def test_a_flood_displaces_only_itself(host, stage):
    pending = PendingConnections()
    pending.add("user", ("a", 1))
    pending.advance("user", Stage.TLS)
    for number in range(100):
        assert "user" not in pending.evict(keep=7)
        pending.add(number, (host, number), stage)
    assert len(pending) == 8


@pytest.mark.parametrize("name", ["\ufdfa" * 60, "a" * 900], ids=["expanding", "long"])
def test_an_impossible_name_is_refused_unparsed(name, monkeypatch):
    exchange = scram.ServerExchange("n,,n=a,r=b", lambda name: scram.decoy_verifier(b"", name))
    monkeypatch.setattr(scram, "_Scramp", None)
    with pytest.raises(AuthenticationFailed):
        scram.ServerExchange(f"n,,n={name},r=abcdefgh", pytest.fail)
    with pytest.raises(AuthenticationFailed):
        exchange.verify(f"n={name}")


def exchange_with(verifier, secret):
    client = scram.ClientExchange("a,b=c", secret, "nonce")
    server = scram.ServerExchange(client.first, lambda _: verifier)
    client.verify(server.verify(client.prove(server.challenge)))
    return client


@pytest.mark.parametrize("secret", ["plain", "I\u00adX\u00a0\u2168 e\u0301", "\ufdfa" * 3])
def test_a_key_is_derived_once_for_each_secret_and_salt(secret, monkeypatch):
    verifiers = [scram.make_verifier(secret, bytes([each]) * 16, 4_097) for each in (1, 2)]
    calls, derive = [], hashlib.pbkdf2_hmac
    monkeypatch.setattr(scram, "_derived_keys", {})
    monkeypatch.setattr(hashlib, "pbkdf2_hmac", lambda *given: calls.append(1) or derive(*given))
    for verifier in verifiers * 3:
        client = exchange_with(verifier, secret)
    assert len(calls) == 2
    with pytest.raises(AuthenticationFailed, match="could not prove"):
        client.verify("v=" + "A" * 43 + "=")
    with pytest.raises(AuthenticationFailed, match="wrong user name or password"):
        exchange_with(verifiers[0], secret + "\n\ud800")


def test_the_library_s_own_client_still_logs_in():
    verifier = scram.make_verifier(PASSWORD, bytes(16), 4_096)
    client = scramp.ScramClient([scram.MECHANISM], "u" * 64, PASSWORD)
    server = scram.ServerExchange(client.get_client_first(), lambda _: verifier)
    client.set_server_first(server.challenge)
    client.set_server_final(server.verify(client.get_client_final()))
