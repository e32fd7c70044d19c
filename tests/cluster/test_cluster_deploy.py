"""Runs the commands of the deployment guide, except those that install the package."""

import json
import os
import re
import shutil
import subprocess
import time
from contextlib import ExitStack

import pytest
from deploy_machines import ROOT, Machine, start_machines

GUIDE = "".join(
    (ROOT / f"docs/operating/{name}.md").read_text() for name in ("cold-backup", "deploy")
)
SECTIONS = dict(re.findall(r"^## (.+?)\n(.*?)(?=^## |\Z)", GUIDE, re.DOTALL | re.MULTILINE))
PROGRAMS = ("ip", "unshare", "curl", "openssl", "systemd-analyze", "vde_switch", "wirefilter")
BALANCER = ("ip", "unshare", "curl", "haproxy", "keepalived")
FOUNDERS = ("n1", "n2", "n3")


def follow(machines, section, nodes=FOUNDERS):
    blocks = re.findall(r"```sh\n# On (.+?)\n(.*?)```", SECTIONS[section], re.DOTALL)
    assert blocks
    for where, script in blocks:
        if where == "n4":
            follow(machines, "Install", ["n4"])
        for name in nodes if where.startswith("each node") else [where.split()[-1]]:
            machines[name].run(re.sub(r".*(-m venv|pip install).*\n", "", script))


def test_the_unit_starts_what_waits_for_the_clock():
    unit = (ROOT / "deploy/systemd/raftq.service").read_text()
    for key in ("Wants", "After"):
        units = " ".join(re.findall(f"^{key}=(.*)", unit, re.MULTILINE)).split()
        assert {"time-sync.target", "systemd-time-wait-sync.service"} <= set(units)


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd-analyze")
def test_the_unit_has_an_exposure_below_3():
    command = ["systemd-analyze", "security", "--offline=true", "--threshold=29"]
    subprocess.run([*command, ROOT / "deploy/systemd/raftq.service"], check=True)


@pytest.mark.soak
@pytest.mark.skipif(
    os.geteuid() != 0 or not all(map(shutil.which, BALANCER)), reason=f"needs root and {BALANCER}"
)
def test_the_address_follows_haproxy_while_no_gateway_is_up(tmp_path):
    start = f"SQS_BIND=:9320 haproxy -f {ROOT}/deploy/haproxy/haproxy.cfg >>log 2>&1 & haproxy=$!"

    def wait_for_holders(*expected):
        deadline, since = time.monotonic() + 45, time.monotonic()
        while time.monotonic() < since + 4:  # Long enough for the weighted check to fail too.
            assert time.monotonic() < deadline, [each.run("cat log") for each in hosts]
            if tuple(each for each in hosts if "192.0.2.10/" in each.run("ip address")) != expected:
                since = time.monotonic()
            time.sleep(0.2)

    with ExitStack() as stack:
        hosts = low, high = [Machine(tmp_path / name, stack) for name in ("low", "high")]
        cable = f"eth0 netns {low.shell.pid} type veth peer eth0 netns {high.shell.pid}"
        subprocess.run(["ip", "link", "add", *cable.split()], check=True)
        for number, host in enumerate(hosts, 1):
            host.run(f"""
                ip address add 192.0.2.{number}/24 dev eth0; ip link set eth0 up
                mount -t tmpfs -o mode=755 tmpfs /run
                install -m 644 {ROOT}/deploy/keepalived/keepalived.conf /run
                keepalived --dont-fork --log-console --vrrp -f /run/keepalived.conf >>log 2>&1 &
            """)
        wait_for_holders()
        high.run(start)
        wait_for_holders(high)
        low.run(start)
        wait_for_holders(high)  # It wins a tie, because its own address is higher.
        high.run("kill -KILL $haproxy")
        wait_for_holders(low)
        low.run("kill -STOP $haproxy")
        wait_for_holders()


@pytest.mark.soak
@pytest.mark.skipif(
    os.geteuid() != 0 or not all(map(shutil.which, PROGRAMS)), reason=f"needs root and {PROGRAMS}"
)
@pytest.mark.parametrize("one_way_ms", [0, 50])
def test_the_guide_works_as_written(tmp_path, one_way_ms):
    with ExitStack() as stack:
        machines = start_machines(tmp_path, stack, one_way_ms)
        run = machines["workstation"].run
        for section in ("Create the secrets", "Install", "Start", "Upgrade"):
            follow(machines, section)
        probe = (
            "curl -so /dev/null -w '%{time_connect}' --cacert ca.pem https://n2.example.com:7600"
        )
        assert float(machines["n1"].run(probe)) >= 2 * one_way_ms / 1_000
        assert "AuthenticationFailed" in run("RAFTQ_PASSWORD=wrong raftq queue list || true")

        follow(machines, "Archive the nodes' directories")
        run("raftq send orders 'after the backup' --timeout 2m")
        follow(machines, "Restore the archives")
        run("raftq send orders 'after the restore' --timeout 2m")
        follow(machines, "Grow")
        status = json.loads(run("raftq cluster status --json"))
        assert [node["up"] for node in status["nodes"]] == [True] * 4
        orders = json.loads(run("raftq queue describe orders --json"))
        assert orders["partitions"][3]["group"] == 4, "the new partition uses the new group"

        machines[orders["partitions"][0]["leader"]].run("ip link set eth0 down")
        lines = run("raftq tail orders --start earliest --no-follow --json --timeout 1m")
        bodies = [json.loads(line)["body"] for line in lines.strip().splitlines()]
        assert sorted(bodies) == ["after the restore", "two coffees"]
