"""`raftq node --processes` on real processes, with loopback addresses as machines."""

import json
import os
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import threading
import urllib.request
from contextlib import closing, suppress
from functools import partial

import pytest
from support.waiting import until as until_within

from bench.machines import CLIENT_PORT, PEER_PORT, Machines
from raftq import AuthenticationFailed, Client, RaftqError
from raftq.jobs import Jobs

pytestmark = [pytest.mark.cluster, pytest.mark.skipif(sys.platform != "linux", reason="needs 127.0.0.0/8 and /proc")]

until = partial(until_within, seconds=180, every=0.2)


def raftq(*arguments, status=0):
    """The output of a command, or its errors if it is to fail."""
    done = subprocess.run(
        [sys.executable, "-m", "raftq", *map(str, arguments)], capture_output=True, text=True, timeout=300, check=False
    )
    assert done.returncode == status, done.stdout + done.stderr
    return done.stderr if status else done.stdout


def connect(machines):
    """A client that connects on first use, so that the machines can start after it."""
    return closing(Client(f"raftq://{machines.addresses}", timeout=180))


def running(client):
    return {node["name"] for node in client.status()["nodes"] if node["up"]}


def spread(client, nodes):
    until(lambda: len(running(client)) == nodes)
    client.cluster.rebalance()
    client.cluster.wait()


def receive(client, queue, expected):
    """Receive until all the `expected` bodies have come."""
    missing = set(expected)

    def take():
        messages = client.receive(queue, max_messages=1_000, wait=1)
        missing.difference_update(bytes(message.body) for message in messages)
        return not missing

    until(take, every=0)


def send_to_all_partitions(client, queue, prefix):
    bodies = [b"%s-%d" % (prefix, number) for number in range(60)]
    client.send_many(queue, bodies, keys=bodies)
    return bodies


def page(address, path, context=None):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))
    with suppress(OSError), opener.open(f"http{'s' * bool(context)}://{address}{path}") as response:
        return response.read().decode()
    return ""


def events(machines, name, event):
    lines = machines.log_path(name).read_text().splitlines()
    records = [json.loads(line) for line in lines if line.startswith("{") and line.endswith("}")]
    return [record for record in records if record.get("event") == event]


class Load(threading.Thread):
    """Sends to each queue in turn, and keeps what was acknowledged."""

    def __init__(self, machines, queues):
        super().__init__(daemon=True)
        self.machines = machines
        self.sent = {queue: [] for queue in queues}
        self.rounds = 0
        self.errors = []
        self.is_stopping = False

    def run(self):
        with connect(self.machines) as client:
            while not self.is_stopping:
                for queue, sent in self.sent.items():
                    try:
                        sent += send_to_all_partitions(client, queue, b"%d" % self.rounds)
                    except RaftqError as error:
                        self.errors.append(error)
                self.rounds += 1

    def wait_for_rounds(self, count):
        wanted = self.rounds + count
        until(lambda: self.rounds >= wanted, every=0.01)


def test_three_machines_lose_one_under_load_and_then_their_power(tmp_path):
    with Machines(tmp_path) as machines, connect(machines) as client:
        for name in machines.hosts:
            machines.start(name, 2)
        spread(client, 6)
        assert client.status()["warnings"] == []
        client.create_queue("wide", partitions=6)
        client.create_queue("narrow")
        load = Load(machines, ["wide", "narrow"])
        load.start()
        load.wait_for_rounds(3)

        assert set(machines.process_ids("n1")) == {"n1", "n1.2"}
        machines.stop("n1", signal.SIGKILL)
        until(lambda: not machines.process_ids("n1"))
        load.wait_for_rounds(3)
        load.is_stopping = True
        load.join()
        assert load.errors == []
        for queue, sent in load.sent.items():
            receive(client, queue, sent)

        # Another machine must wait, although some groups could spare its first process.
        url = f"raftq://{machines.addresses}"
        command = [sys.executable, "-m", "raftq", "cluster", "wait-to-stop", "n2", "--url", url]
        with subprocess.Popen([*command, "--timeout=180"], stderr=subprocess.PIPE) as waiting:
            try:
                assert b"0, 1, 2, 3, 4, 5, 6 need node n2" in waiting.stderr.readline()
                machines.start("n1", 2)
                assert waiting.wait(180) == 0
            finally:
                waiting.kill()

        bodies = send_to_all_partitions(client, "wide", b"last")
        for name in machines.hosts:
            machines.stop(name, signal.SIGKILL)
        until(lambda: not any(map(machines.process_ids, machines.hosts)))
        for name in machines.hosts:
            machines.start(name, 2)
        receive(client, "wide", bodies)
        until(lambda: len(running(client)) == 6)
        assert [machines.stop(name) for name in machines.hosts] == [0, 0, 0]

    directories = [tmp_path / name for name in machines.hosts]
    verified = raftq("log", "verify", *directories, "--json")
    assert all(str(directory / "process-2") in verified for directory in directories)
    assert "on 6 nodes in 7 groups" in raftq("audit", *directories)


def test_a_node_gains_processes_and_loses_them_only_by_removal(tmp_path):
    options = ("--replication-factor=1", "--log-json", "--buffer-memory=30MiB")
    with Machines(tmp_path, 1) as machines, connect(machines) as client:
        machines.start("n1", 1, *options)
        client.create_queue("orders", partitions=3)
        bodies = send_to_all_partitions(client, "orders", b"old")
        assert machines.stop("n1") == 0

        machines.start("n1", 3, *options)
        spread(client, 3)
        for name, address in machines.admin_addresses("n1", 3).items():
            metrics = until(partial(page, address, "/metrics"))
            assert f'raftq_member_is_self{{member="{name}"}} 1.0' in metrics
            limits = [line for line in metrics.splitlines() if line.startswith("raftq_buffer_limit")]
            assert sum(float(line.split()[-1]) for line in limits) == 10 * 2**20

        before = machines.process_ids("n1")
        machines.supervisors["n1"].send_signal(signal.SIGHUP)
        os.kill(before["n1.2"], signal.SIGKILL)
        after = until(
            lambda: machines.process_ids("n1"), holds=lambda found: found.get("n1.2", before["n1.2"]) != before["n1.2"]
        )
        assert (after["n1"], after["n1.3"]) == (before["n1"], before["n1.3"])
        until(lambda: len(running(client)) == 3)
        second = raftq("node", "--cluster", machines.cluster, *machines.options("n1", 3), status=1)
        assert "is in use by process" in second
        assert machines.stop("n1") == 0
        assert not machines.process_ids("n1")

        for fewer in (1, 2):
            refusal = raftq("node", *machines.options("n1", fewer), status=1)
            assert "--processes 3" in refusal
            assert "raftq cluster remove n1.3 --wait" in refusal
            assert ("remove n1.2" in refusal) == (fewer == 1)

        machines.start("n1", 3, *options)
        until(lambda: len(running(client)) == 3)
        raftq("cluster", "remove", "n1.3", "--wait", "--url", f"raftq://{machines.addresses}")
        until(lambda: events(machines, "n1", "process was removed from the cluster, and stays down"))
        assert set(machines.process_ids("n1")) == {"n1", "n1.2"}
        assert machines.stop("n1") == 0

        machines.start("n1", 2, *options)
        receive(client, "orders", bodies)
        assert not (tmp_path / "n1" / "process-3").exists()


def test_processes_join_with_tls_and_users_and_follow_a_renewal(tmp_path):
    certificates, password = tmp_path / "certs", tmp_path / "password"
    password.write_text("correct horse battery")
    with Machines(tmp_path, 1) as machines:
        host, ca = machines.hosts["n1"], certificates / "ca.pem"
        raftq("tls", "init", certificates, "--hosts", host)
        files = {"cert": "node.pem", "key": "node.key", "ca": "ca.pem"}
        tls = [f"--tls-{option}={certificates / name}" for option, name in files.items()]
        machines.start("n1", 2, *tls, f"--admin-password-file={password}")
        context = ssl.create_default_context(cafile=ca)
        for address in machines.admin_addresses("n1", 2).values():
            until(partial(page, address, "/health/ready", context))
        url = f"raftqs://{host}:{CLIENT_PORT + 1}"
        with Client(url, tls_ca=ca, user="admin", password=password.read_text()) as client:
            until(lambda: running(client) == {"n1", "n1.2"})
        with pytest.raises(AuthenticationFailed), Client(url, tls_ca=ca) as stranger:
            stranger.create_queue("orders")

        def serial_numbers():
            found = set()
            for port in (CLIENT_PORT, CLIENT_PORT + 1):
                plain = socket.create_connection((host, port))
                with context.wrap_socket(plain, server_hostname=host) as connection:
                    found.add(connection.getpeercert()["serialNumber"])
            return found

        old, processes = serial_numbers(), machines.process_ids("n1")
        raftq("tls", "renew", certificates)
        machines.supervisors["n1"].send_signal(signal.SIGHUP)
        until(lambda: serial_numbers().isdisjoint(old))
        assert machines.process_ids("n1") == processes
        assert machines.stop("n1", signal.SIGINT) == 0
        assert password.read_text() not in machines.log_path("n1").read_text()


def test_a_process_that_cannot_start_is_retried_ever_more_slowly_while_the_others_serve(tmp_path):
    with Machines(tmp_path, 1) as machines, connect(machines) as client:
        blocker = tmp_path / "n1" / "process-2"
        blocker.parent.mkdir()
        blocker.write_text("a file, where its directory belongs")
        machines.start("n1", 2, "--log-json")
        restarts = until(
            lambda: events(machines, "n1", "process exited; restarting it"), holds=lambda found: len(found) >= 2
        )
        assert [(each["process"], each["seconds"]) for each in restarts[:2]] == [("n1.2", 0.5), ("n1.2", 1.0)]
        client.create_queue("orders")
        blocker.unlink()
        until(lambda: running(client) == {"n1", "n1.2"})


def test_a_node_that_cannot_start_at_all_fails(tmp_path):
    machines = Machines(tmp_path, 1)
    command = ("node", "--cluster", machines.cluster, *machines.options("n1", 2))
    with socket.create_server((machines.hosts["n1"], PEER_PORT + 1)):
        assert f"process n1.2 needs port {PEER_PORT + 1}" in raftq(*command, status=1)
    (tmp_path / "n1").write_text("a file, where its directory belongs")
    assert "node n1 cannot start" in raftq(*command, status=1)


def test_tasks_and_their_results_have_as_many_partitions_as_chosen(tmp_path):
    with Machines(tmp_path, 1) as machines, connect(machines) as client:
        machines.start("n1", 2)
        until(lambda: len(running(client)) == 2)
        jobs = Jobs(
            f"raftq://{machines.addresses}",
            queue_options={"partitions": 2},
            results_options={"partitions": 2},
            timeout=180,
        )

        @jobs.task(name="double", keep_result=True)
        def double(number: int) -> int:
            return 2 * number

        try:
            enqueued = [double.enqueue(number) for number in range(40)]
            jobs.worker(concurrency=4, burst=True).run()
            assert [job.result() for job in enqueued] == list(range(0, 80, 2))
        finally:
            jobs.close()
        for queue in ("default", "raftq-results"):
            partitions = client.describe_queue(queue).partitions
            assert len({each.group for each in partitions if each.next_offset}) == 2


@pytest.mark.soak
@pytest.mark.parametrize("has_seeds", [False, True])
def test_a_machine_with_a_new_disk_is_replaced_as_one_node(tmp_path, has_seeds):
    with Machines(tmp_path) as machines, connect(machines) as client:
        options = ("--seeds", machines.cluster) if has_seeds else ()
        for name in machines.hosts:
            machines.start(name, 2, *options)
        spread(client, 6)
        assert client.status()["warnings"] == []
        client.create_queue("orders", partitions=6)
        bodies = send_to_all_partitions(client, "orders", b"old")
        machines.stop("n3", signal.SIGKILL)
        until(lambda: not machines.process_ids("n3"))
        shutil.rmtree(tmp_path / "n3")
        machines.start("n3", 2, *options)
        if not has_seeds:
            until(lambda: any(node["replacement"] for node in client.status()["nodes"]))
            client.replace_node("n3")
        until(lambda: len(running(client)) == 6)
        raftq("cluster", "wait-to-stop", "n1", "--url", f"raftq://{machines.addresses}")
        machines.stop("n1", signal.SIGKILL)
        receive(client, "orders", bodies)


@pytest.mark.soak
def test_one_surviving_machine_recovers_the_groups_of_all_its_processes(tmp_path):
    with Machines(tmp_path) as machines:
        for name in machines.hosts:
            machines.start(name, 2)
        with connect(machines) as client:
            spread(client, 6)
            client.create_queue("orders", partitions=6)
            bodies = send_to_all_partitions(client, "orders", b"old")
        raftq("cluster", "wait-to-stop", "n2", "--url", f"raftq://{machines.addresses}")
        assert [machines.stop(name) for name in machines.hosts] == [0, 0, 0]
        output = raftq("cluster", "recover", "--data", tmp_path / "n1", "--all", "--yes", "--json")
        reports = [json.loads(line) for line in output.splitlines()]
        recovered = [row["group"] for report in reports for row in report["recovered"]]
        assert sorted(recovered) == list(range(7))
        machines.start("n1", 2)
        with connect(machines) as client:
            [rejoining] = [report["node"] for report in reports if report["rejoins"]]
            until(lambda: any(node["replacement"] for node in client.status()["nodes"]))
            client.replace_node(rejoining)
            receive(client, "orders", bodies)


def test_the_tools_for_a_stopped_node_cover_all_its_processes(tmp_path):
    data = tmp_path / "n1"
    with Machines(tmp_path, 1) as machines:
        machines.start("n1", 2, "--replication-factor=1")
        with connect(machines) as client:
            spread(client, 2)
            client.create_queue("orders", partitions=2)
            bodies = send_to_all_partitions(client, "orders", b"old")
        assert machines.stop("n1") == 0

        def recover(*options):
            output = raftq("cluster", "recover", "--data", data, "--json", *options)
            return {report["node"]: report for report in map(json.loads, output.splitlines())}

        reports = recover()
        assert list(reports) == ["n1", "n1.2"]
        assert list(recover("--process=2")) == ["n1.2"]
        group = reports["n1.2"]["groups"][-1]["group"]
        assert recover(f"--group={group}", "--yes")["n1.2"]["recovered"][0]["group"] == group

        machines.hosts["n1"] += "0"
        moved = raftq("cluster", "relocate", "--data", data, "--cluster", machines.cluster, "--yes")
        assert f"{machines.hosts['n1']}:{PEER_PORT + 1}" in moved
        machines.start("n1", 2)
        with connect(machines) as client:
            receive(client, "orders", bodies)
