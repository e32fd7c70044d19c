"""`raftq tls`, `raftq dev --secure` and --tls-ca."""

import json
import os
import shlex
import signal
import subprocess
import sys

import pytest
from typer.testing import CliRunner

from raftq.base.env.tls import certificates
from raftq.cli.main import app


def raftq(*words):
    return CliRunner().invoke(app, list(map(str, words)))


def test_init_never_overwrites_and_renew_keeps_the_authority(tmp_path):
    def contents():
        return {path.name: path.read_bytes() for path in tmp_path.iterdir()}

    assert raftq("tls", "init", tmp_path, "--hosts", "A.test, 10.0.0.2,[::1],").exit_code == 0
    first = contents()
    assert [(tmp_path / name).stat().st_mode & 0o777 for name in ("ca.key", "node.key")] == [0o600] * 2
    assert raftq("tls", "init", tmp_path, "--hosts", "b").exit_code == 1
    assert contents() == first
    renewed = json.loads(raftq("tls", "renew", tmp_path, "--json").stdout)
    assert renewed["hosts"] == ["a.test", "10.0.0.2", "::1"]
    assert {name for name, data in contents().items() if data != first[name]} == {"node.key", "node.pem"}


@pytest.mark.parametrize("hosts", ["", "a:7400", "::", "raftq://a"])
def test_a_bad_host_writes_nothing(tmp_path, hosts):
    assert "not a host name" in raftq("tls", "init", tmp_path, "--hosts", hosts).output
    assert not list(tmp_path.iterdir())


def test_the_gateway_certificate_is_only_for_servers_and_is_renewed_too(tmp_path):
    init = "tls", "init", tmp_path, "--hosts", "a.test", "--gateway-hosts"
    assert "not a host name" in raftq(*init, "q:1").output
    assert not list(tmp_path.iterdir())
    assert "gateway.key" in raftq(*init, "q.test").output
    path = tmp_path / "gateway.pem"
    made = certificates.inspect(path)
    assert (made.hosts, made.is_for_servers, made.is_for_nodes) == (["q.test"], True, False)
    first = path.read_bytes()
    assert "gateway.key" in raftq("tls", "renew", tmp_path).output
    assert path.read_bytes() != first
    assert certificates.inspect(path).hosts == ["q.test"]
    renewed = raftq("tls", "renew", tmp_path, "--gateway-hosts", "r.test", "--json")
    assert json.loads(renewed.stdout)["gateway_cert"] == str(path)
    assert certificates.inspect(path).hosts == ["r.test"]


def test_the_advice_to_renew_quotes_the_directory(tmp_path):
    directory = tmp_path / "my certs"
    raftq("tls", "init", directory, "--hosts", "a")
    advice = raftq("tls", "init", directory, "--hosts", "a").output.split("`")[1]
    assert shlex.split(advice) == ["raftq", "tls", "renew", str(directory)]


@pytest.mark.cluster
def test_commands_work_against_a_secure_dev_cluster(tmp_path):
    options = ["--secure", "--nodes=1", "--port=0", "--json", f"--data={tmp_path}"]
    with subprocess.Popen([sys.executable, "-m", "raftq", "dev", *options], stdout=subprocess.PIPE) as dev:
        try:
            started = json.loads(dev.stdout.readline())
            url, ca = f"--url={started['url']}", f"--tls-ca={started['tls_ca']}"
            os.kill(started["nodes"][0]["process"], signal.SIGHUP)
            dev.send_signal(signal.SIGHUP)
            assert raftq("queue", "create", "q", url, ca).exit_code == 0
            assert raftq("send", "q", "hello", url, ca).exit_code == 0
            assert "hello" in raftq("receive", "q", url, ca).stdout
            assert "TlsError" in raftq("queue", "list", url).output
            assert raftq("queue", "list", url.replace("raftqs", "raftq"), ca).exit_code == 2
        finally:
            dev.terminate()
    assert dev.returncode == 0
