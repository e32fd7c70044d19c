"""Goal: nodes are real processes that start, die, come back and never stay behind; commands use them.

Method: processes on loopback; a command is a process of its own wherever that can matter.
"""

import asyncio
import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import textwrap
from functools import partial
from pathlib import Path

import pytest
from cli_process import raftq
from support.waiting import until

from raftq.embedded.launcher.local_data import in_use
from raftq.embedded.launcher.processes import Processes
from raftq.embedded.ledger_file import read_ledger
from raftq.errors import ConnectionFailed, InvalidArgument

pytestmark = pytest.mark.cluster


def exists(process):
    try:
        state = Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()[0]
    except FileNotFoundError:
        return False
    return state != "Z"


def test_a_node_is_killed_and_comes_back(tmp_path):
    async def main():
        async with Processes(3, data=tmp_path) as processes, processes.client() as client:
            await client.create_queue("orders", partitions=3)
            receipts = await client.send_many("orders", [b"%d" % n for n in range(300)])
            assert len(receipts) == 300
            processes.kill("n1")
            assert not processes.is_running("n1")
            await client.send_many("orders", [b"more"] * 30)
            processes.start_node("n1")
            await processes.ready()
            processes.pause("n2")
            await client.send_many("orders", [b"still more"] * 3)
            processes.resume("n2")
            status, text = await processes.ask("n3", "/metrics")
            assert status == 200
            assert b"raftq_node_is_ready" in text
            await processes.terminate("n3")
            assert (await client.describe_queue("orders")).depth == 333
            ids = [processes.process_id(name) for name in processes.names]
        assert not any(map(exists, ids))
        assert (tmp_path / "n1.log").stat().st_size

    asyncio.run(main())


def test_a_node_that_has_only_just_been_started_stops_without_an_error(tmp_path):
    async def main():
        async with Processes(1, data=tmp_path) as processes:
            processes.kill("n1")
            processes.start_node("n1")
            await processes.terminate("n1")
            processes.start_node("n1")
            await processes.ready()
            processes.pause("n1")
            with pytest.raises(ConnectionFailed, match=r"n1 did not stop within 0\.1 s"):
                await processes.terminate("n1", seconds=0.1)

    asyncio.run(main())


def test_a_node_that_cannot_start_is_named(tmp_path):
    (tmp_path / "n1").write_text("this is not a directory")

    async def main():
        with pytest.raises(ConnectionFailed, match="n1 ended with status 1"):
            await Processes(1, data=tmp_path).start()

    asyncio.run(main())


def test_no_stopped_node_outlives_its_parent(tmp_path):
    """The parent is killed without a chance to do anything, and its node cannot react either."""
    program = textwrap.dedent(f"""
        import asyncio
        from raftq.embedded.launcher.processes import Processes

        async def main():
            async with Processes(1, data={str(tmp_path)!r}) as processes:
                processes.pause("n1")
                print(processes.process_id("n1"), flush=True)
                await asyncio.sleep(100)

        asyncio.run(main())
    """)
    parent = subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE)
    try:
        node = int(parent.stdout.readline())
        assert exists(node)
    finally:
        parent.kill()
        parent.wait()
        parent.stdout.close()
    until(lambda: not exists(node), seconds=100, every=0.01)


def test_dev_serves_the_commands_and_stops_on_ctrl_c(tmp_path, run, objects):
    command = [sys.executable, "-m", "raftq", "dev", "--data", str(tmp_path), "--port", "0", "--json"]
    dev = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    try:
        started = json.loads(dev.stdout.readline())
        environment = {"RAFTQ_URL": started["url"]}
        ask = partial(objects, env=environment)

        assert ask("queue", "create", "orders", "--partitions", "2")[0]["partitions"] == 2
        sent = raftq("send", "orders", "--json", input=b"one\ntwo\nthree", env=os.environ | environment)
        assert sent.returncode == 0, sent.stderr
        assert len([json.loads(line) for line in sent.stdout.splitlines()]) == 3
        taken = ask("receive", "orders", "--max", "10", "--wait", "1", "--no-ack")
        assert sorted(message["body"] for message in taken) == ["one", "three", "two"]
        again = ask("receive", "orders", "--max", "10", "--wait", "1")
        assert {message["delivery_count"] for message in again} == {2}
        assert ask("queue", "describe", "orders")[0]["settled"] == 3
        read = ask("tail", "orders", "-p", again[0]["partition"], "--start", "earliest", "--no-follow")
        assert again[0]["body"] in [message["body"] for message in read]
        assert ask("dead", "list", "orders") == []
        assert all(node["up"] for node in ask("cluster", "status")[0]["nodes"])
        assert ask("queue", "delete", "orders") == [{"name": "orders", "deleted": True}]
        assert run("queue", "describe", "orders", env=environment).exit_code == 1
    finally:
        dev.send_signal(signal.SIGINT)
        out, errors = dev.communicate(timeout=100)
    assert (dev.returncode, out) == (0, b""), errors
    assert not any(exists(node["process"]) for node in started["nodes"])
    assert run("log", "verify", tmp_path).exit_code == 0


def test_dev_rebuilds_a_lost_replica(tmp_path):
    async def main():
        async with Processes(3, data=tmp_path, groups=1) as processes, processes.client() as client:
            await client.create_queue("orders")

    asyncio.run(main())
    lost = tmp_path / "n2" / "group-1"
    shutil.rmtree(lost)
    command = [sys.executable, "-m", "raftq", "dev", "--data", str(tmp_path), "--port", "0"]
    dev = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    try:
        # Where the machine is busy it says first which node it waits for.
        told = iter(dev.stderr.readline, b"")
        assert any(line.startswith(b"data and logs are in") for line in told)
        # The others are a majority, and do not wait for the replica that comes back.
        until(lambda: any(lost.glob("segment-*")), seconds=100, every=0.01)
    finally:
        dev.send_signal(signal.SIGINT)
        dev.communicate(timeout=100)


@pytest.mark.parametrize(
    ("there", "nodes", "said"),
    [
        (["n1", "n2"], 3, "the nodes n1, n2; start it with --nodes 2, or use another directory"),
        (["n1", "n2", "n3"], 1, "start it with --nodes 3, or use another directory"),
        (["n1", "n3"], 2, "the nodes n1, n2, n3; start it with --nodes 3"),
        (["n4", "n5"], 5, "the data of n1, n2, n3 is gone, and without a majority"),
    ],
)
def test_a_directory_of_other_nodes_is_refused_with_what_to_do(tmp_path, there, nodes, said):
    for name in there:
        (tmp_path / name).mkdir()
        (tmp_path / name / "node").touch()
    with pytest.raises(InvalidArgument, match=said):
        asyncio.run(Processes(nodes, data=tmp_path).start())


def dev_command(data, *more):
    return [sys.executable, "-m", "raftq", "dev", "--data", str(data), *map(str, more)]


@contextlib.contextmanager
def running_dev(data, *more):
    """A `raftq dev` that is ready, and the url it printed; stopped with Ctrl-C."""
    dev = subprocess.Popen(dev_command(data, *more), stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    try:
        yield dev, dev.stdout.readline().decode().strip()
    finally:
        dev.send_signal(signal.SIGINT)
        dev.communicate(timeout=100)


def fixed_port():
    """A free value for --port, below the ports that other tests and the kernel choose."""
    first = 10_000 + os.getpid() % 8_000
    return next(
        port
        for port in range(first, first + 1_000)
        if not in_use([("127.0.0.1", port + above) for above in range(203)])
    )


def test_a_second_dev_on_the_same_ports_or_directory_is_refused(tmp_path):
    port = fixed_port()
    with running_dev(tmp_path / "first", "--port", port) as (_, url):
        assert url.startswith(f"raftq://127.0.0.1:{port},")
        log = (tmp_path / "first" / "n1.log").read_bytes()
        second = raftq("dev", "--data", tmp_path / "second", "--port", port)
        third = raftq("dev", "--data", tmp_path / "first", "--port", 0)
        assert (tmp_path / "first" / "n1.log").read_bytes().startswith(log)
    assert (second.returncode, second.stdout) == (1, b"")
    assert f"ports {port}, {port + 1}, {port + 2}, {port + 100}".encode() in second.stderr
    assert f"a raftq node on {tmp_path}/first/n1".encode() in second.stderr
    assert b"--port " in second.stderr
    assert not (tmp_path / "second").exists()
    assert (third.returncode, third.stdout) == (1, b"")
    assert b"is in use by process" in third.stderr


def test_a_port_at_which_the_nodes_listen_for_each_other_is_refused(tmp_path):
    port = fixed_port()
    with running_dev(tmp_path, "--nodes", 1, "--port", port):
        pass
    done = raftq("dev", "--nodes", 1, "--port", port + 100, "--data", tmp_path)
    assert done.returncode == 1
    assert f"--port {port + 100} needs {port + 100}, where the nodes in".encode() in done.stderr
    assert f"choose another port, like --port {port + 1_100}".encode() in done.stderr


def test_a_directory_that_cannot_be_written_is_refused_before_anything_starts(tmp_path):
    """Whoever runs the tests may write everything: something else stands where a log would be."""
    (tmp_path / "n1.log").mkdir()
    with pytest.raises(InvalidArgument, match=r"n1\.log .*; make it writable, or choose another"):
        asyncio.run(Processes(1, data=tmp_path).start())


def test_send_tells_a_terminal_that_it_reads_typed_lines():
    keyboard, terminal = os.openpty()
    try:
        os.write(keyboard, b"\x04")
        done = raftq("send", "q", "--url", "raftq://127.0.0.1:1", "--timeout", 0.1, stdin=terminal)
    finally:
        os.close(keyboard)
        os.close(terminal)
    assert done.stderr.startswith(b"each line that you type is a message; Ctrl-D ends it\n")


def test_another_clusters_node_on_the_same_port_does_not_count_as_ready(tmp_path):
    """Another cluster's node, which is ready, stands where ours would have to listen."""

    async def main():
        async with Processes(1, data=tmp_path / "first") as first:
            second = Processes(1, data=tmp_path / "second")
            second.data.mkdir()
            second.addresses = dict(first.addresses)
            second.start_node("n1")
            status, _ = await second.ask("n1", "/health/ready")
            assert status == 200
            with pytest.raises(ConnectionFailed, match="address already in use"):
                await second.ready()
            second.kill_all()

    asyncio.run(main())


def test_dev_ends_when_no_node_is_left_and_names_the_signal(tmp_path):
    with running_dev(tmp_path, "--nodes", 1, "--port", 0, "--json") as (dev, started):
        os.kill(json.loads(started)["nodes"][0]["process"], signal.SIGKILL)
        assert dev.wait(timeout=100) == 1
        said = dev.stderr.read()
    assert b"NodeFailed: n1 was ended by signal SIGKILL" in said
    assert b"all nodes have stopped" in said


def test_dev_goes_on_with_a_majority_when_a_directory_is_gone(tmp_path, run):
    with running_dev(tmp_path, "--port", 0) as (_, url):
        assert run("queue", "create", "orders", "--url", url).exit_code == 0
    shutil.rmtree(tmp_path / "n1")
    with running_dev(tmp_path, "--port", 0) as (dev, url):
        said = dev.stderr.readline().decode()
        assert run("send", "orders", "hello", "--url", url).exit_code == 0
    assert said.startswith("n1 is not ready: "), said
    assert "raftq cluster replace n1" in said


def test_a_node_stops_in_order_on_sigterm(tmp_path):
    config = tmp_path / "n1.toml"
    config.write_text(f'name = "n1"\ndata = "{tmp_path}/n1"\nlisten = "127.0.0.1:0"\n')
    command = [sys.executable, "-m", "raftq", "node", "--config", str(config), "--json", "--log-json"]
    node = subprocess.Popen(
        command,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env=os.environ | {"RAFTQ_CLUSTER": "n1=127.0.0.1:0", "RAFTQ_ADMIN_LISTEN": "127.0.0.1:0"},
    )
    try:
        said = json.loads(node.stdout.readline())
        assert said["node"] == "n1"
        assert said["admin_listen"].startswith("127.0.0.1:")
        # A second node on the directory is refused, in one line.
        second = raftq(*command[3:], env=os.environ | {"RAFTQ_CLUSTER": "n1=127.0.0.1:0"})
        assert second.returncode == 1
        refusal = json.loads(second.stderr.splitlines()[-1])
        assert (refusal["error"], refusal["outcome"]) == ("InvalidArgument", "not_applied")
        assert refusal["message"].startswith("data directory")
    finally:
        node.terminate()
        out, errors = node.communicate(timeout=100)
    assert node.returncode == 0, errors
    assert json.loads(out) == {"node": "n1", "stopped": True}
    assert all(json.loads(line)["event"] for line in errors.splitlines())


def test_ctrl_c_while_modules_are_loaded_ends_silently(tmp_path):
    """The program interrupts itself at the first file of the command line that is loaded."""
    program = textwrap.dedent("""
        import os, signal, sys
        import raftq.cli

        class Interrupts:
            def find_spec(self, name, path, target=None):
                os.kill(os.getpid(), signal.SIGINT)

        sys.meta_path.insert(0, Interrupts())
        raftq.cli.main()
    """)
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (130, b"", b"")


def test_a_send_that_is_interrupted_says_how_many_were_sent(tmp_path):
    async def main():
        async with Processes(1, data=tmp_path) as processes, processes.client() as client:
            await client.create_queue("orders")
            send = subprocess.Popen(  # noqa: ASYNC220 - it returns at once.
                [sys.executable, "-m", "raftq", "send", "orders", "--url", processes.url],
                stdin=subprocess.PIPE,
                stderr=subprocess.PIPE,
            )
            send.stdin.write(b"one\ntwo\n")
            send.stdin.flush()
            while (await client.describe_queue("orders")).depth < 2:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
            await asyncio.sleep(0.5)  # Its receipts are on the way to it.
            send.send_signal(signal.SIGINT)
            try:
                assert send.wait(timeout=10) == 130
            finally:
                send.kill()
                send.stdin.close()
            with send.stderr:
                assert send.stderr.read() == b"interrupted: sent 2 messages to orders\n"

    asyncio.run(main())


def test_an_unreachable_cluster_is_a_one_line_error(tmp_path):
    done = raftq("queue", "list", "--url", "raftq://127.0.0.1:1", "--timeout", "0.5")
    assert (done.returncode, done.stdout) == (1, b"")
    assert done.stderr.startswith(b"ConnectionFailed: ")
    assert done.stderr.count(b"\n") == 1


@pytest.mark.spark
def test_the_demo_proves_a_small_input(tmp_path):
    """Its audit and its replay also show that a process can start one Spark after another."""
    source = Path(__file__).resolve().parents[2] / "raftq" / "log" / "raft"
    done = raftq("demo", "--input", source, "--keep", tmp_path / "kept", "--json", timeout=570)
    verdict = json.loads(done.stdout.splitlines()[-1])
    assert done.returncode == 0, (verdict["faults"], done.stderr)
    assert verdict["right"] is True
    assert verdict["messages"] == verdict["acknowledged"] == verdict["consumed"] > 1_000
    assert verdict["files"] == verdict["files_identical"] > 10
    assert verdict["replicas_identical"] is True
    assert verdict["failover_ms"] < 5_000
    assert (verdict["audit"], verdict["audit_violations"]) == ("passed", [])
    assert verdict["audit_engine"] == "spark"
    assert (verdict["replay"], verdict["replayed"]) == ("verified", verdict["messages"])
    ledger = tmp_path / "kept" / "ledger.jsonl"
    assert sum(row.count for row in read_ledger(ledger)) == verdict["messages"]
