"""A stand-in for a container engine, for a process that is root in its own namespaces.

A container is the `raftq` of this Python, as process 1 and user 10001, with a network namespace on a
private bridge. It gets a new address at every start. The bridge has no route out, and names come
only from a private /etc/hosts.
"""

import itertools
import os
import shutil
import signal
import ssl
import subprocess
import sys
import time
from pathlib import Path
from urllib.request import HTTPSHandler, ProxyHandler, build_opener

ISOLATE = ["unshare", "--map-root-user", "--net", "--mount", "--pid", "--kill-child"]
"""Runs a command in which an `Engine` can be made. Everything that it starts ends with it."""

WAIT_SECONDS = 90

PASSWORD = "a password for the tests"
PASSWORD_FILE = Path("/etc/raftq/auth/password")
"""Where the chart mounts the Secret of admin. The engine has a private /etc."""

_ENTER = """
    ip link set lo up
    ip link add eth0 type veth peer name port$0 netns /proc/self/fd/$1
    nsenter --net=/proc/self/fd/$1 ip link set port$0 master lan up
    ip address add $3 dev eth0
    ip link set eth0 up
    mount --bind "$2" /var/lib/raftq
    shift 3
    exec unshare --map-user=10001 --map-group=10001 "$@"
"""


def container_spec(pod, name, host, labels=None):
    """What the kubelet makes of a pod's spec and labels."""
    [container] = pod["containers"]
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}

    def value(variable):
        if "value" in variable:
            return variable["value"]
        field = variable["valueFrom"].get("fieldRef", {}).get("fieldPath", "")
        if field == "metadata.name":
            return name
        if field.startswith("metadata.labels['"):
            return (labels or {}).get(field.split("'")[1], "")
        assert variable["valueFrom"] == {"secretKeyRef": {"name": "admin", "key": "password"}}
        return PASSWORD

    def url(probe):
        get = container[probe]["httpGet"]
        return f"{get['scheme'].lower()}://127.0.0.1:{ports[get['port']]}{get['path']}"

    assert url("startupProbe") == url("livenessProbe")
    return {
        "host": host,
        "args": container["args"],
        "env": {variable["name"]: value(variable) for variable in container["env"]},
        "live": url("livenessProbe"),
        "ready": url("readinessProbe"),
    }


class Engine:
    """`specs` has each container's `host`, `args`, `env` and `ready`, the URL of its readiness probe."""

    def __init__(self, directory, *, ipv6=False):
        self._network = "fd78::{}/64 nodad" if ipv6 else "10.78.0.{}/24"
        self.directory = directory
        self.specs = {}
        self.processes = {}
        self.addresses = {}
        self._records = {}
        self._numbers = itertools.count(2)
        self._bridge = os.open("/proc/self/ns/net", os.O_RDONLY)
        for path in ("etc", "lib/raftq"):
            (directory / path).mkdir(parents=True, exist_ok=True)
        for path in filter(os.path.exists, ["/etc/ld.so.cache"]):
            shutil.copy(path, directory / "etc")
        password_file = directory / PASSWORD_FILE.relative_to("/")
        password_file.parent.mkdir(parents=True, exist_ok=True)
        password_file.write_text(PASSWORD)
        (directory / "etc/nsswitch.conf").write_text("hosts: files\n")
        script = f"""
            ip link set lo up; ip link add lan up type bridge; ip address add {self._network.format(1)} dev lan
            mount --bind lib /var/lib; mount --bind etc /etc
        """
        subprocess.run(["sh", "-ec", script], cwd=directory, check=True)
        self.publish()

    def start(self, *names, publish=True):
        """Without `publish`, the DNS record stays as it was: missing, or at the previous address."""
        for name in names:
            spec, number = self.specs[name], next(self._numbers)
            (volume := self.directory / "volumes" / name).mkdir(parents=True, exist_ok=True)
            address = self._network.format(number)
            enter = ["sh", "-ec", _ENTER, str(number), str(self._bridge), volume, address]
            command = ["unshare", "--net", "--mount", "--pid", "--kill-child", *enter]
            self.processes[name] = self.execute(name, [*command, "raftq", *spec["args"]])
            self.addresses[name] = address.partition("/")[0]
        if publish:
            self.publish(*names)

    def execute(self, name, command):
        """Start a command with a container's variables and log."""
        inherited = {key: os.environ[key] for key in os.environ if key.startswith("PYTHON")}
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        with (self.directory / f"{name}.log").open("a") as log:
            return subprocess.Popen(
                command,
                env={**inherited, "PATH": path, **self.specs[name]["env"]},
                stdout=log,
                stderr=log,
                pass_fds=[self._bridge],
                start_new_session=True,
            )

    def withdraw(self, *names):
        """Delete these DNS records."""
        for name in names:
            self._records.pop(self.specs[name]["host"], None)
        self.publish()

    def publish(self, *names):
        self._records |= {self.specs[name]["host"]: self.addresses[name] for name in names}
        lines = [f"{address} {host}\n" for host, address in self._records.items()]
        Path("/etc/hosts.new").write_text("".join(["127.0.0.1 localhost\n", *lines]))
        Path("/etc/hosts.new").replace("/etc/hosts")

    def stop(self, *names):
        for name in names:
            os.killpg(self.processes[name].pid, signal.SIGTERM)
        for name in names:
            assert self.processes.pop(name).wait(WAIT_SECONDS) == 0, name

    def kill(self, *names):
        for name in names:
            process = self.processes.pop(name)
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    def lose_volume(self, name):
        """Returns where the old volume is kept."""
        volume = self.directory / "volumes" / name
        return volume.rename(volume.with_name(f"{name}-{next(self._numbers)}"))

    def probe(self, name, kind="ready"):
        """Whether a probe passes, and its response. Like the kubelet, it verifies no certificate."""
        if self.processes[name].poll() is not None:
            raise ProcessLookupError(f"{name} has exited")
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        opener = build_opener(ProxyHandler({}), HTTPSHandler(context=context))
        host = self.addresses[name]
        url = self.specs[name][kind].replace("127.0.0.1", f"[{host}]" if ":" in host else host)
        try:
            with opener.open(url, timeout=5) as response:
                return True, response.read().decode()
        except OSError as error:
            return False, error.read().decode() if hasattr(error, "read") else str(error)

    def wait(self, *names, kind="ready", saying=None):
        """Wait until the probe passes, or until its response contains `saying`."""
        deadline = time.monotonic() + WAIT_SECONDS
        for name in names:
            while True:
                passes, response = self.probe(name, kind)
                if saying in response if saying else passes:
                    break
                assert time.monotonic() < deadline, f"{name}: {response}"
                time.sleep(0.2)
