"""`raftq cluster check` and the Cluster page on real nodes. A shell runs the remedies as they are printed."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from dashboard_support import LOGIN, Visitor
from gateway_support import Site
from support.waiting import until
from typer.testing import CliRunner

import raftq
from raftq.base.env.clock import RealClock
from raftq.base.limits import SECOND
from raftq.cli.main import app
from raftq.embedded import Node

HOSTS = ["127.0.0.1", "127.0.0.2", "127.0.0.3"]
TLS = {"tls_cert": "certs/node.pem", "tls_key": "certs/node.key", "tls_ca": "certs/ca.pem"}
ANY_FILE_SYSTEM = ["--ignore=volatile_data"]  # The tests' directory may be on tmpfs.
TASKS = """
import os
from raftq.jobs import Jobs

jobs = Jobs(os.environ["RAFTQ_URL"])

@jobs.task(name="double", keep_result=True)
def double(number: int) -> int:
    return 2 * number

if __name__ == "__main__":
    double.using(delay="1h").enqueue(1)
    print(double.enqueue(21).result(timeout=120))
"""

needs_hosts = pytest.mark.skipif(sys.platform != "linux", reason="needs 127.0.0.2 and 127.0.0.3")


@pytest.fixture(autouse=True)
def stack(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    monkeypatch.setenv("RAFTQ_USER", LOGIN["user"])
    monkeypatch.setenv("RAFTQ_PASSWORD", LOGIN["password"])
    with ExitStack() as stack:
        yield stack


def run(*words):
    return CliRunner().invoke(app, words, catch_exceptions=False)


def remedies(*options):
    result = run("cluster", "check", "--json", *ANY_FILE_SYSTEM, *options)
    assert result.stdout, result.stderr
    return {risk["name"]: risk["remedy"] for risk in json.loads(result.stdout)["risks"]}


def shell(command, **options):
    return subprocess.check_output(["/bin/sh", "-c", command], text=True, timeout=200, **options)


def keep_running(stack, command):
    process = stack.enter_context(subprocess.Popen(["/bin/sh", "-c", f"exec {command}"]))
    stack.callback(process.terminate)


def lines_not_on_page(visitor):
    page = visitor.read("/ui/cluster")
    lines = run("cluster", "check").stdout.splitlines()
    assert len(lines) >= 3
    return [line for line in lines if line.strip() not in page]


@needs_hosts
@pytest.mark.cluster
def test_the_remedies_take_one_server_to_a_clean_production_cluster(stack, monkeypatch):
    run("tls", "init", "certs", "--hosts", ",".join(HOSTS), "--days", "2")
    site = stack.enter_context(closing(Site("data", admin_password=LOGIN["password"], **TLS)))
    for name, value in {"url": site.url, "admin_password": LOGIN["password"], **TLS}.items():
        monkeypatch.setenv(f"RAFTQ_{name.upper()}", value)
    monkeypatch.setenv("CERTS", "certs")
    visitor = Visitor(site.gateway()).log_in(**LOGIN)
    run("user", "token", "create", "--expires-in", "1h")
    found = remedies()
    assert list(found) == ["single_copy", "no_backup", "certificate_expiring", "token_expiring"]
    assert lines_not_on_page(visitor) == []

    for name in ("no_backup", "certificate_expiring", "token_expiring"):
        shell(found[name])
    for host in HOSTS[1:]:
        monkeypatch.setenv("ADDRESS", host)
        keep_running(stack, found["single_copy"])
    Path("tasks.py").write_text(TASKS)
    keep_running(stack, "raftq worker --app tasks:jobs")
    assert shell("python tasks.py") == "42\n"

    # The three addresses are those of one machine, which no remedy changes here.
    result = run("cluster", "check", "--wait", "2m", "--ignore=shared_host", *ANY_FILE_SYSTEM)
    assert result.exit_code == 0, result.output
    assert result.stdout.startswith("Survives losing a node: yes; a host: no")
    assert "run on one kernel" in result.stdout
    until(lambda: not lines_not_on_page(visitor), every=1)


def test_the_page_has_the_viewers_permissions_and_names_a_refused_gateway(stack, monkeypatch):
    site = stack.enter_context(closing(Site("data", admin_password=LOGIN["password"])))
    monkeypatch.setenv("RAFTQ_URL", site.url)
    endpoint = site.gateway()
    with raftq.Client(site.url) as client:
        client.create_user("shop", LOGIN["password"])
        client.create_queue("secret")
        client.send("secret", b"x")
        token = client.create_token()
        site.gateway(client_options={"token": token.secret})
        client.revoke_token(token.id)
    until(lambda: "login_refused" in remedies(), every=0.5)
    assert "queue secret" in Visitor(endpoint).log_in(**LOGIN).read("/ui/cluster")
    page = Visitor(endpoint).log_in(**LOGIN | {"user": "shop"}).read("/ui/cluster")
    assert "This needs the admin permission." in page
    assert "secret" not in page
    assert "rqt_" not in page


def test_an_expiring_authority_is_replaced(monkeypatch):
    with monkeypatch.context() as short_lived:
        short_lived.setattr("raftq.base.env.tls.certificates._CA_DAYS", 2)
        run("tls", "init", "certs", "--hosts", HOSTS[0])
    with Node(data="data", run_in="thread", admin_password=LOGIN["password"], **TLS) as node:
        options = ["--url", node.url, "--tls-ca", TLS["tls_ca"]]
        shell(remedies(*options)["certificate_expiring"])
        shell("cat new-certs/ca.pem >> certs/ca.pem && cp new-certs/node.* certs")
        assert list(remedies(*options)) == ["single_copy", "no_backup"]


class LaterClock(RealClock):
    def wall(self):
        return super().wall() + 48 * 3600 * SECOND


def test_an_exposed_node_gets_a_login_tls_and_a_new_backup(monkeypatch):
    # The node stays on loopback, and is only told that others can reach it there.
    monkeypatch.setattr("raftq.broker.server.access.access_control.is_beyond_loopback", lambda _: True)
    monkeypatch.setenv("CERTS", "certs")
    with monkeypatch.context() as anonymous, Node(data="data", run_in="thread") as node:
        anonymous.delenv("RAFTQ_USER")
        anonymous.delenv("RAFTQ_PASSWORD")
        found = remedies("--url", node.url)
        shell(found["no_backup"])
        shell(found["open_port"], input=LOGIN["password"])
        shell(found["no_tls"])
    with Node(data="data", run_in="thread", tls_mode="allow", **TLS) as node:
        options = ["--url", node.url.replace("raftqs", "raftq")]
        found = remedies(*options)
        assert list(found) == ["single_copy", "no_tls"]
        assert found["no_tls"] == "sudo systemctl restart raftq"
        assert "cannot reach loopback" in run("cluster", "check", *options).stdout
    with Node(data="data", run_in="thread", clock=LaterClock(), **TLS) as node:
        options = ["--url", node.url, "--tls-ca", TLS["tls_ca"]]
        Path(TLS["tls_key"]).write_text("truncated")
        found = remedies(*options)
        shell(found["backup_old"])
        shell(found["certificate_unusable"])
        assert list(remedies(*options)) == ["single_copy", "wrong_clock"]
