"""The recipes for one server and for three, from empty machines through a disaster."""

import json
import re
import shutil
import subprocess
from contextlib import ExitStack

import pytest
import yaml
from support.recipes import NODES, ROOT, Site, blocks_of, follow, in_shop, needs_programs, place_order, text_of

UNITS = ROOT / "deploy/systemd"
CURL = "curl -fs --retry 90 --retry-delay 1 --retry-all-errors"


@pytest.fixture
def site(tmp_path):
    with ExitStack() as stack:
        yield Site(tmp_path, stack)


def steps_of(link):
    """A section, between the sections of a recipe that it tells the reader to follow."""
    before, _, after = text_of(link).split("```")
    own_page = link.partition("#")[0]

    def linked(text):
        found = re.findall(r"\]\((deploy\.md)?(#[\w-]+)\)", text)
        return [(page or own_page) + anchor for page, anchor in found]

    return [*linked(before), link, *linked(after)]


def count_commands(script):
    """Count each line, and each command that is chained to it or substituted into it.

    A file written with `cat` is one command, and a loop counts as its body.
    """
    script = re.sub(r"(?s)<<END\n.*?\nEND|\\\n", "", script)
    script = re.sub(r"(?m)^(for .*; do|done)\n", "", script)
    return len(re.findall(r"\n|;|&&|\|+|\$\(|`", script))


def test_three_machines_take_at_most_30_commands():
    assert count_commands("a && b $(c) \\\n d\ncat <<END\nx;\nEND\n") == 4
    assert sum(count_commands(script) for _, script in blocks_of("deploy.md#on-three-machines")) <= 30


def assert_monitored(monitor):
    """Scrape each target as the configuration says."""
    directory = monitor.home / "etc/prometheus"
    config = yaml.safe_load((directory / "prometheus.yml").read_text())
    prefixes = {"raftq": "raftq_node_", "raftq-gateway": "raftq_gateway_", "raftq-worker": "raftq_worker_"}
    assert [job["job_name"] for job in config["scrape_configs"]] == list(prefixes)
    assert all((directory / name).is_file() for name in config["rule_files"])
    for job in config["scrape_configs"]:
        trust = f"--cacert etc/prometheus/{job['tls_config']['ca_file']}" if "scheme" in job else ""
        for target in job["static_configs"][0]["targets"]:
            get = f"{CURL} {trust} {job.get('scheme', 'http')}://{target}"
            monitor.run(f"{get}/health/ready")
            assert prefixes[job["job_name"]] in monitor.run(f"{get}/metrics")


def assert_clean(workstation):
    report = json.loads(workstation.run("raftq cluster check --json --wait 2m"))
    assert report["risks"] == report["unchecked"] == []


@pytest.mark.cluster
@needs_programs
@pytest.mark.soak
def test_three_machines_serve_the_shop_before_and_after_a_disaster(site):
    follow(site, "deploy.md#on-three-machines")
    workstation = site["workstation"]
    charged = place_order(site["n1"])
    assert_monitored(site["monitor"])
    assert_clean(workstation)
    reminder = in_shop(site["n1"], "print(send_mail.using(delay='1d').enqueue('ada', 'Hi').id)")

    def due_time():
        return json.loads(workstation.run(f"raftq job show {reminder} --json"))["due"]

    due = due_time()
    assert due
    site["n1"].run("systemctl start raftq-backup")

    site.destroy(*NODES)
    workstation.run("unset ${!RAFTQ_*}")  # The shell of the deployment has long been closed.
    follow(site, *steps_of("backup.md#recover-from-a-disaster"))
    assert due_time() == due
    assert "state: succeeded" in workstation.run(f"raftq job show {charged}")
    place_order(site["n1"])
    assert_monitored(site["monitor"])
    assert_clean(workstation)


@pytest.mark.cluster
@needs_programs
def test_a_single_server_serves_the_shop_before_and_after_its_loss(site):
    sections = "start-the-single-node", "create-its-users", "install-its-services", "start-its-services"
    follow(site, *(f"deploy.md#{each}" for each in sections))
    charged = place_order(site["server"])
    site["server"].run("systemctl start raftq-backup")

    site.destroy("server")
    follow(site, *steps_of("deploy.md#replace-a-lost-server"))
    server = site["server"]
    assert "state: succeeded" in server.run(f"raftq job show {charged}")
    place_order(server)
    for port in (7600, 7700, 9324):
        server.run(f"{CURL} http://127.0.0.1:{port}/health/ready")


@pytest.mark.skipif(not shutil.which("promtool"), reason="needs promtool")
@needs_programs
def test_prometheus_accepts_the_configuration(site):
    follow(site, "deploy.md#create-the-secrets", "deploy.md#monitor")
    assert "rules found" in site["monitor"].run("promtool check config /etc/prometheus/prometheus.yml")


def test_each_secret_is_readable_only_by_the_program_that_uses_it():
    rows = re.findall(r"(?m)^f (\S+) +(\d+) root (\S+)", (UNITS / "files.conf").read_text())
    assert [path for path, mode, _ in rows if mode[-1] != "0"] == ["/etc/raftq/ca.pem"]
    settings = {
        "raftq": text_of("deploy.md#install"),
        "raftq-gateway": re.search("GATEWAY_OPTIONS=.*", text_of("deploy.md#install-the-services"))[0],
    }
    for unit in UNITS.glob("*.service"):
        text = re.sub("EnvironmentFile=.*", "", unit.read_text()) + settings.get(unit.stem, "")
        assert f"User={unit.stem}\n" in text
        used = set(re.findall(r"/etc/raftq/[\w.-]+", text)) - {"/etc/raftq/ca.pem"}
        assert used == {path for path, mode, group in rows if (mode, group) == ("0640", unit.stem)}


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd-analyze")
def test_systemd_accepts_the_units(tmp_path):
    units = [unit for unit in UNITS.glob("raftq*") if unit.is_file()]
    for unit in units:
        # It requires the programs to exist.
        (tmp_path / unit.name).write_text(re.sub(r"/opt/\w+/bin/raftq", "true", unit.read_text()))
    for directory in UNITS.glob("*.d"):
        shutil.copytree(directory, tmp_path / directory.name)
    command = ["systemd-analyze", "verify", *(tmp_path / unit.name for unit in units)]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    assert "raftq" not in done.stderr
