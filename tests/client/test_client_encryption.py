"""Encrypted queues: nodes and strangers see nothing, whoever has the key notices nothing."""

import pytest
from fake_server import run

from raftq.base.connection_variables import KEY_BYTES, read_keys
from raftq.client.encryption import Keyring, _cipher
from raftq.errors import AccessDenied, InvalidArgument, ProtocolError, QueueNotFound

KEY, OTHER = b"k" * KEY_BYTES, b"o" * KEY_BYTES
KEYS = {"orders": KEY}


class Entropy:
    def bits(self, count):
        return 7


@pytest.mark.parametrize(
    ("key", "aad", "expected"),
    [
        (b"\1", b"", "ce546ef63c9cc60765923609b33a9a1974e96e52daf2fcf7075e2271"),
        (b"\3", b"c2sp.org/XAES-256-GCM", "986ec1832593df5443a179437fd083bf3fdb41abd740a21f71eb769d"),
    ],
)
def test_the_cipher_is_the_published_one(key, aad, expected):
    """The vectors of https://c2sp.org/XAES-256-GCM."""
    nonce = b"ABCDEFGHIJKLMNOPQRSTUVWX"
    cipher = _cipher(key * KEY_BYTES, nonce[:12])
    assert cipher.encrypt(nonce[12:], b"XAES-256-GCM", aad).hex() == expected


def test_messages_arrive_as_they_were_and_lie_there_sealed():
    async def scenario(cluster):
        cluster.create_queue("orders", encrypted=True)
        async with cluster.client(encryption_keys=KEYS) as client:
            await client.send("orders", b"secret", key=b"k", headers={"kind": "new"})
            await client.send_many("orders", [b"one", bytearray(b"two")])
            async with client.producer("orders") as producer:
                await producer.submit(b"three")
            messages = await client.receive("orders", max_messages=10)
            assert [each.body for each in messages] == [b"secret", b"one", b"two", b"three"]
            assert (messages[0].key, messages[0].headers) == (b"k", {"kind": "new"})
            read = [each.body async for each in client.reader("orders", follow=False)]
            assert read == [each.body for each in messages]
        logs = [log for group in cluster.groups.values() for log in group.log.values()]
        stored = b"".join(bytes(each.data) for log in logs for each in log)
        assert b"secret" not in stored
        assert b"three" not in stored

    run(scenario)


def test_without_the_key_nothing_is_sent_read_or_lost():
    async def scenario(cluster):
        cluster.create_queue("orders", encrypted=True)
        async with cluster.client(encryption_keys=KEYS) as client:
            await client.send("orders", b"secret")
            for keys in (None, {"orders": OTHER}):
                async with cluster.client(encryption_keys=keys) as stranger:
                    with pytest.raises(AccessDenied, match="encryption_keys"):
                        await stranger.receive("orders")
            async with cluster.client() as stranger:
                with pytest.raises(AccessDenied, match="give the client its key"):
                    await stranger.send("orders", b"plain")
                with pytest.raises(AccessDenied):
                    _ = [each async for each in stranger.reader("orders", follow=False)]
            (message,) = await client.receive("orders", wait=5)
            assert (message.body, message.delivery_count) == (b"secret", 3)

    run(scenario)


def test_a_key_is_replaced_by_putting_another_before_it():
    async def scenario(cluster):
        cluster.create_queue("orders", encrypted=True)
        async with cluster.client(encryption_keys=KEYS) as client:
            await client.send("orders", b"old")
        async with cluster.client(encryption_keys={"orders": [OTHER, KEY]}) as client:
            await client.send("orders", b"new")
            found = await client.receive("orders", max_messages=2)
            assert [each.body for each in found] == [b"old", b"new"]
            await client.nack(found)
        async with cluster.client(encryption_keys={"orders": OTHER}) as client:
            found = await client.receive("orders", max_messages=2)
            assert [each.body for each in found] == [b"new"]

    run(scenario)


def test_opening_a_tampered_or_unencrypted_body_fails():
    ring = Keyring(KEYS, Entropy())
    sealed = ring.sealer("orders", is_encrypted=True)(b"x" * 10)
    assert ring.open(sealed) == b"x" * 10
    assert ring.sealer("orders", is_encrypted=True)(b"x" * 10) != sealed
    for position in (5, 20, 40, -1):
        changed = bytearray(sealed)
        changed[position] ^= 1
        with pytest.raises(ProtocolError, match="changed in transit"):
            ring.open(bytes(changed))
    for plain in (b"", b"plain", b"\2" + sealed[1:]):
        with pytest.raises(ProtocolError, match="not encrypted"):
            ring.open(plain)


@pytest.mark.parametrize("key", [b"", b"short", "text", [], [KEY, b"short"], None])
def test_an_invalid_key_is_refused(key):
    with pytest.raises(InvalidArgument, match="32 random bytes"):
        Keyring({"orders": key}, Entropy())


def test_keys_from_the_environment():
    text = f"orders={KEY.hex()},orders={OTHER.hex()}, invoices={OTHER.hex()}"
    assert read_keys(text) == {"orders": [KEY, OTHER], "invoices": [OTHER]}
    assert read_keys("") == {}
    with pytest.raises(InvalidArgument) as refused:
        read_keys("orders=0123secret")
    assert "secret" not in str(refused.value)


@pytest.mark.parametrize("form", ["{}", "orders:{}", "{}=orders", "orders={}0", "a={0},{0}", "={}"])
def test_malformed_keys_are_not_shown(form):
    with pytest.raises(InvalidArgument, match="RAFTQ_ENCRYPTION_KEYS") as refused:
        read_keys(form.format(KEY.hex()))
    assert KEY.hex()[:8] not in str(refused.value)


def test_a_client_with_a_key_never_sends_plaintext():
    """Whatever the cluster says of its queues: it may have made them again without encryption."""

    async def scenario(cluster):
        cluster.create_queue("orders")
        cluster.create_queue("stray")
        async with cluster.client(encryption_keys=KEYS | {"gone": KEY}, dead_letter_queue="stray") as client:
            with pytest.raises(AccessDenied, match="refuses to send plaintext"):
                await client.send("orders", b"secret")
            with pytest.raises(QueueNotFound):
                await client.send("gone", b"secret")
            assert await client.receive("stray") == []

    run(scenario)


def test_one_message_under_another_key_holds_up_nobody():
    async def scenario(cluster):
        cluster.create_queue("orders", encrypted=True)
        async with cluster.client(encryption_keys={"orders": OTHER}) as client:
            await client.send("orders", b"other")
        async with cluster.client(encryption_keys=KEYS) as client:
            await client.send_many("orders", [b"a", b"b"])
            found = await client.receive("orders", max_messages=10)
            assert [each.body for each in found] == [b"a", b"b"]
        async with cluster.client(encryption_keys={"orders": OTHER}) as client:
            (message,) = await client.receive("orders", wait=5)
            assert message.body == b"other"

    run(scenario)
