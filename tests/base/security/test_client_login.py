"""The client's side of a login: what it sends, what it refuses, and what it imports."""

import asyncio
import sys
from base64 import b64encode

import pytest
import scramp

from raftq import AuthenticationFailed
from raftq.base.security import scram
from raftq.client.transport.connection import login_nonce
from raftq.embedded import Cluster

SALT = b64encode(bytes(16)).decode()

FIRST_ENQUEUE = """
import sys
from raftq.jobs import Jobs

jobs = Jobs(sys.argv[1])
jobs.task(name="noop")(lambda: None).enqueue()
jobs.close()
print(*sys.modules)
"""


def test_the_example_of_rfc_7677():
    nonce = "rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0"
    client = scram.ClientExchange("user", "pencil", "rOprNGfwEbeRWgbNEkqO")
    assert client.first == "n,,n=user,r=rOprNGfwEbeRWgbNEkqO"
    proof = client.prove(f"r={nonce},s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096")
    assert proof == f"c=biws,r={nonce},p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ="
    client.verify("v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=")


@pytest.mark.parametrize("user", ["ada", "a,b=c", "=2C", "a\u00add\uff41", "a\u00a0b"])
def test_the_first_message_is_the_library_s(user):
    first = scram.ClientExchange(user, "secret", "OWN").first
    library = scramp.ScramClient([scram.MECHANISM], user, "secret", c_nonce="OWN")
    assert first == library.get_client_first()


def test_each_login_has_a_new_nonce():
    assert len({login_nonce() for _ in range(20)}) == 20


@pytest.mark.parametrize("user", ["", "\u00ad", "a\nb", "a\0", "\u00e4", "\ud800"], ids=ascii)
def test_an_impossible_name_is_not_sent(user):
    with pytest.raises(AuthenticationFailed, match="wrong user name or password"):
        scram.ClientExchange(user, "secret", "OWN")


@pytest.mark.parametrize(
    "challenge",
    [
        "",
        "e=other-error",
        f"r=OWN,s={SALT},i=4096",
        f"r=other,s={SALT},i=4096",
        f"r=xOWN,s={SALT},i=4096",
        f"r=OWN \u00e4,s={SALT},i=4096",
        f"m=required,r=OWNx,s={SALT},i=4096",
        f"s={SALT},r=OWNx,i=4096",
        "r=OWNx,s=,i=4096",
        "r=OWNx,s=AAAAAAAAAAAAAAA=,i=4096",
        f"r=OWNx,s=={SALT},i=4096",
        f"r=OWNx,s={SALT}",
        f"r=OWNx,s={SALT},i=4095",
        f"r=OWNx,s={SALT},i=04096",
        f"r=OWNx,s={SALT},i=1000001",
        f"r=OWNx,s={SALT},i=4096\n",
    ],
)
def test_a_bad_challenge_gets_no_proof(challenge):
    assert scram.ClientExchange("ada", "secret", "OWN").prove(f"r=OWNx,s={SALT},i=4096,x=optional")
    client = scram.ClientExchange("ada", "secret", "OWN")
    with pytest.raises(AuthenticationFailed, match="invalid login challenge"):
        client.prove(challenge)
    with pytest.raises(AuthenticationFailed, match="could not prove"):
        client.verify("")


def test_a_first_enqueue_imports_no_library_for_its_login(tmp_path, monkeypatch):
    monkeypatch.setenv("RAFTQ_ADMIN_PASSWORD", "secret")

    async def modules_of_sender():
        async with Cluster(1, data=tmp_path, groups=1) as cluster:
            url = cluster.url.replace("://", "://admin:secret@")
            sender = await asyncio.create_subprocess_exec(
                sys.executable, "-c", FIRST_ENQUEUE, url, stdout=asyncio.subprocess.PIPE
            )
            output, _ = await sender.communicate()
            assert sender.returncode == 0
            with pytest.raises(AuthenticationFailed):
                await cluster.client(user="admin", password="wrong").connect()
            return set(output.decode().split())

    modules = asyncio.run(modules_of_sender())
    assert "raftq.base.security.scram" in modules
    assert not modules & {"scramp", "asn1crypto", "cryptography"}
