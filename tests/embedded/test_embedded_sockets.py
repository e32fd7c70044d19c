"""Shared and child-process nodes without Linux's own socket features."""

import fcntl
import os
import signal
import socket
import stat
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

import raftq
from raftq.base.env import child_sockets
from raftq.embedded import Node, process
from raftq.past import inventory

pytestmark = pytest.mark.cluster

NOBODY = 65534
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to act as another user")


@pytest.fixture
def portable(monkeypatch):
    """Without SO_PEERCRED no abstract socket is used, and the child gets its sockets from here."""
    monkeypatch.delattr(socket, "SO_PEERCRED", raising=False)


def test_a_long_path_with_a_stale_socket_gets_one_node(tmp_path, portable, monkeypatch):
    data = tmp_path / ("long" * 40)
    data.mkdir()
    with monkeypatch.context() as patch, socket.socket(socket.AF_UNIX) as stale:
        patch.chdir(data)
        stale.bind("node.sock")
    with ThreadPoolExecutor(4) as pool:
        nodes = list(pool.map(lambda _: Node(data=data, shared=True).open(), range(4)))
    try:
        [pid] = {node.pid for node in nodes}
        with nodes[0].client(timeout=60) as client:
            client.create_queue("q")
            os.kill(pid, signal.SIGKILL)
            assert client.send("q", b"one").offset == 0
        nodes[1].ready()
    finally:
        for node in nodes:
            node.stop()
    assert not (data / "node.sock").exists()


DROPS_PRIVILEGES = """
import os, socket, sys
del socket.SO_PEERCRED
from raftq.embedded import Node

with Node(data=sys.argv[1], run_in="process") as node:
    node.ready()
    if os.fork() == 0:
        if os.geteuid() == 0:
            os.setuid(65534)
        print(node.not_ready(), flush=True)
        os._exit(0)
    os.wait()
    print([name for name in os.listdir(sys.argv[1]) if name.endswith(".sock")])
"""


def test_a_fork_reaches_a_private_node_that_has_no_name(tmp_path):
    command = [sys.executable, "-c", DROPS_PRIVILEGES, tmp_path]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert done.stdout == "[]\n[]\n", done.stderr


def test_only_its_user_may_connect_to_the_socket(tmp_path, portable, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() or NOBODY)
    with child_sockets.SharedEndpoint(tmp_path).attach(lambda _: None):
        assert stat.S_IMODE((tmp_path / "node.sock").stat().st_mode) == 0o600


@needs_root
def test_another_users_node_is_refused(tmp_path, portable):
    endpoint = child_sockets.SharedEndpoint(tmp_path)

    def while_listening(_):
        os.chown(tmp_path / "node.sock", NOBODY, NOBODY)
        with pytest.raises(raftq.InvalidArgument, match="in use by another user"):
            Node(data=tmp_path, shared=True).open()

    with endpoint.attach(while_listening):
        pass
    with endpoint.attach(lambda _: None):  # Its stale socket is no obstacle.
        assert (tmp_path / "node.sock").stat().st_uid == 0


def test_a_locked_directory_without_a_socket_is_an_error(tmp_path, portable, monkeypatch):
    monkeypatch.setattr(child_sockets, "UNREACHABLE_SECONDS", 0.1)
    directory = os.open(tmp_path, os.O_RDONLY)
    try:
        fcntl.flock(directory, fcntl.LOCK_EX)
        with pytest.raises(raftq.InvalidArgument, match="no node accepts connections"):
            Node(data=tmp_path, shared=True).open()
    finally:
        os.close(directory)


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
def test_linux_needs_no_socket_file_and_tells_containers_apart(tmp_path, monkeypatch):
    (tmp_path / "node.sock").mkdir()  # Like a file system without sockets.
    with Node(data=tmp_path, shared=True) as node:
        node.ready()
        monkeypatch.setattr(process, "network_namespace", lambda: 1)
        with pytest.raises(raftq.InvalidArgument, match="another container"):
            Node(data=tmp_path, shared=True).open()


def test_a_running_node_is_recognized_without_proc(tmp_path, monkeypatch):
    monkeypatch.setattr(inventory, "_LOCKS", tmp_path / "missing")
    with Node(data=tmp_path, run_in="process"):
        assert inventory._is_locked(tmp_path)
    assert not inventory._is_locked(tmp_path)
