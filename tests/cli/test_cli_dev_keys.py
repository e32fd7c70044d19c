"""The encryption keys of the gateway that `raftq dev` starts."""

from types import SimpleNamespace

from raftq.cli.servers import dev
from raftq.gateway import server


def test_the_gateway_has_its_own_key_and_those_in_the_environment(tmp_path, monkeypatch):
    monkeypatch.setenv("RAFTQ_ENCRYPTION_KEYS", f"cards={'ab' * 32}")
    monkeypatch.setattr(server, "serving", lambda settings: settings)
    processes = SimpleNamespace(url="raftq://127.0.0.1:7400", tls_ca=None, data=tmp_path)
    own_key = bytes.fromhex(dev.local_key_file(tmp_path).read_text())
    assert dev._gateway(processes, 0).encryption_keys == {"cards": [b"\xab" * 32], "*": [own_key]}
