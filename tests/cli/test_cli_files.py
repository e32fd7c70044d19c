"""Files with secrets as people save them, and directories on a fresh volume."""

import os
import ssl
from hashlib import sha256

import pytest
import typer
from support import seaweed

from raftq.base.env.tls.contexts import client_context, with_certificate
from raftq.cli.backup.passphrases import new_passphrase, possible_passphrases
from raftq.cli.demo import _directory
from raftq.cli.framework.passwords import read_password
from raftq.client.transport.credentials import TokenFile
from raftq.copies.backup import credentials
from raftq.copies.backup.credentials import CredentialProtector, read_users
from raftq.copies.backup.repository import BackupRepository, Manifest
from raftq.copies.stores.directory_store import DirectoryStore
from raftq.copies.stores.s3_settings import read_settings
from raftq.errors import AuthenticationFailed, InvalidArgument
from raftq.gateway.settings import read_key_file
from raftq.log.storage.file_access import find_replicas

WORDS = "corrèct horse"
FORMS = {
    "PowerShell": lambda text: f"{text}\n".replace("\n", "\r\n").encode("utf-16"),
    "Notepad": lambda text: text.encode("utf-8-sig"),
    "pasted": lambda text: ("\n  " + text.replace("\n", " \n  ") + "\u00a0\n\n").encode(),
    "converted twice": lambda text: f"\ufeff{text}".encode("utf-8-sig"),
}
NO_LINE = {
    "Latin-1": WORDS.encode("latin-1"),
    "UTF-16 without a mark": WORDS.encode("utf-16-le"),
    "two lines": b"correct\nhorse\n",
}


@pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)
def test_a_file_means_the_text_in_it(tmp_path, form):
    def saved(text):
        (tmp_path / "secret").write_bytes(form(text))
        return tmp_path / "secret"

    token = f"rqt_{'1' * 16}.{'2' * 64}"
    assert read_password(saved(WORDS)) == new_passphrase(saved(WORDS)) == WORDS
    assert TokenFile.at(saved(token))() == token
    assert read_key_file(saved(f"a={'01' * 32}\nb={'02' * 32}")) == {"a": [b"\1" * 32], "b": [b"\2" * 32]}


@pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)
def test_pem_files_mean_the_text_in_them(tmp_path, form):
    pytest.importorskip("cryptography", reason="needs the extra security")
    from raftq.base.env.tls import certificates

    certificates.create(tmp_path, ["127.0.0.1"], 30)
    authority, node = tmp_path / "ca.pem", tmp_path / "node.pem"
    original = authority.read_bytes()
    for each in tmp_path.iterdir():
        each.write_bytes(form(each.read_text()))
    context = with_certificate(client_context(authority), node, tmp_path / "node.key")
    assert context.get_ca_certs(True) == [ssl.PEM_cert_to_DER_cert(original.decode())]
    assert certificates.inspect(node).hosts == ["127.0.0.1"]
    variables = seaweed.variables("http://127.0.0.1:9000") | {"AWS_CA_BUNDLE": str(authority)}
    assert read_settings("s3://b", variables).ca_bundle.strip() == original.strip()
    certificates.issue(tmp_path, ["other"], 30)
    assert certificates.inspect(node).hosts == ["other"]


@pytest.mark.parametrize("content", NO_LINE.values(), ids=NO_LINE)
def test_a_binary_passphrase_file_is_used_exactly_and_gets_a_warning(tmp_path, content, capsys):
    (tmp_path / "secret").write_bytes(content)
    key = new_passphrase(tmp_path / "secret")
    assert key == os.fsdecode(content).rstrip("\r\n")
    assert key in possible_passphrases(tmp_path / "secret")
    warning = " ".join(capsys.readouterr().err.split())
    assert "its exact bytes are used" in warning
    assert "horse" not in warning


@pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)
def test_a_blank_passphrase_encrypts_nothing_but_still_decrypts(tmp_path, form):
    (tmp_path / "secret").write_bytes(content := form(" "))
    with pytest.raises(typer.BadParameter, match="is empty"):
        new_passphrase(tmp_path / "secret")
    raw = os.fsdecode(content).removeprefix("\ufeff").rstrip("\r\n")
    assert possible_passphrases(tmp_path / "secret") == [raw]


@pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)
@pytest.mark.parametrize("space", "\t\u00a0\u3000", ids=ascii)
def test_an_unusual_space_is_part_of_the_text_and_gets_a_warning(tmp_path, form, space, capsys):
    (tmp_path / "secret").write_bytes(form(words := WORDS.replace(" ", space)))
    assert new_passphrase(tmp_path / "secret") == words
    assert words in possible_passphrases(tmp_path / "secret")
    assert "an invisible character" in " ".join(capsys.readouterr().err.split())


@pytest.mark.parametrize(
    "content", [FORMS["PowerShell"](WORDS), b"horse \n", bytes(range(256))], ids=["UTF-16", "space", "binary"]
)
def test_a_backup_that_was_encrypted_under_raw_bytes_opens(tmp_path, content, monkeypatch):
    pytest.importorskip("cryptography", reason="needs the extra security")
    monkeypatch.setitem(credentials._SCRYPT, "n", 2)
    repository = BackupRepository(DirectoryStore(tmp_path))
    protector = CredentialProtector(repository.store, os.fsdecode(content).rstrip("\r\n"), with_users=True)
    data, _ = protector.protect(b'{"users": {"ada": 1}, "queue_quotas": {}}', "c")
    repository.store.write(f"objects/{sha256(data).hexdigest()}", data)
    manifest = Manifest("c", 1, False, {}, sha256(data).hexdigest(), [])

    def users(content):
        (tmp_path / "secret").write_bytes(content)
        passphrases = possible_passphrases(tmp_path / "secret")
        return list(read_users(repository, manifest, passphrases, needs_users=True).users)

    assert users(content) == ["ada"]
    with pytest.raises(AuthenticationFailed, match="wrong"):
        users(b"other")


def test_lost_and_found_does_not_count(tmp_path):
    (tmp_path / "lost+found/#12/group-1").mkdir(parents=True)
    assert _directory(tmp_path) == tmp_path
    with pytest.raises(InvalidArgument, match="no replica"):
        find_replicas([tmp_path])
    (tmp_path / ".other").touch()
    with pytest.raises(typer.BadParameter, match="not empty"):
        _directory(tmp_path)
