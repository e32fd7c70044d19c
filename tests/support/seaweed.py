"""SeaweedFS as an S3 server on loopback, and a proxy in front of it that fails on demand."""

import base64
import hashlib
import http.client
import json
import os
import shutil
import socket
import subprocess
import tempfile
import threading
import time
from contextlib import ExitStack, closing, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import count
from pathlib import Path

import pytest

BUCKET = "raftq-tests"
KEY, SECRET, READER = "test-key", "test/secret+0123456789", "read-only-key"
ADMIN = "admin-key"
PREFIXES = (f"test-{number}" for number in count())
_SERVICES = ("master", "volume", "filer", "s3")


def variables(endpoint):
    return {"AWS_ENDPOINT_URL": endpoint, "AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET}


def configure(monkeypatch, endpoint):
    """Replaces whatever this machine has, so that no request can leave it."""
    for name in list(os.environ):
        if name.upper().startswith(("AWS_", "RAFTQ_S3_", "RAFTQ_BACKUP_")) or name.upper().endswith("_PROXY"):
            monkeypatch.delenv(name)
    for name, value in (variables(endpoint) | {"AWS_METADATA_ENDPOINT": endpoint, "RAFTQ_S3_TIMEOUT": "60"}).items():
        monkeypatch.setenv(name, value)


def _reserve(stack):
    """A port that the kernel gives to nobody else, but on which a server may listen."""
    held = stack.enter_context(socket.socket())
    held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    held.bind(("127.0.0.1", 0))
    return held.getsockname()[1]


def _succeeds(port, method, path, body=None):
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        with suppress(OSError, http.client.HTTPException):
            connection.request(method, path, body)
            return connection.getresponse().status < 300
        return False


@contextmanager
def seaweedfs(directory):
    """Yields the endpoint of a server that has `BUCKET`."""
    pytest.importorskip("botocore", reason="needs the extra s3")
    if not (weed := shutil.which("weed")):
        pytest.skip("needs SeaweedFS's weed on PATH; .ci/run shows how to install it")
    identities = [
        {"name": key, "credentials": [{"accessKey": key, "secretKey": SECRET}], "actions": actions}
        for key, actions in ((KEY, ["Read", "Write", "List"]), (READER, ["Read", "List"]), (ADMIN, ["Admin"]))
    ]
    (directory / "s3.json").write_text(json.dumps({"identities": identities}))
    with ExitStack() as stack:
        ports = {f"{each}.port{kind}": _reserve(stack) for each in _SERVICES for kind in ("", ".grpc")}
        options = ports | {
            "dir": directory,
            "ip": "127.0.0.1",
            "ip.bind": "127.0.0.1",
            "master.telemetry": "false",
            "master.peers": "none",
            "master.volumeSizeLimitMB": 1_024,
            "volume.max": 50,
            "volume.minFreeSpace": 0,
            "filer.localSocket": "filer.sock",
            "s3": "true",
            "s3.config": "s3.json",
            "s3.localSocket": "s3.sock",
            "s3.port.iceberg": 0,
        }
        log = directory / "log"
        server = subprocess.Popen(
            [weed, "-logtostderr", "server", *(f"-{name}={value}" for name, value in options.items())],
            cwd=directory,
            env={"HOME": str(directory), "TMPDIR": str(directory)},
            stdout=stack.enter_context(log.open("w")),
            stderr=subprocess.STDOUT,
        )
        for each in _SERVICES:  # It creates these in the system's directory, not in its TMPDIR.
            name = f"seaweedfs-{each}-grpc-{ports[f'{each}.port.grpc']}.sock"
            stack.callback(Path(tempfile.gettempdir(), name).unlink, missing_ok=True)
        stack.callback(server.wait)
        stack.callback(server.kill)
        for step in (
            (ports["s3.port"], "GET", "/healthz"),
            (ports["filer.port"], "PUT", f"/buckets/{BUCKET}/ready", b"ready"),
            # For 15 s after its first volume, a new master assigns no space.
            (ports["master.port"], "GET", f"/dir/assign?collection={BUCKET}"),
            (ports["filer.port"], "PUT", f"/buckets/{BUCKET}/ready", b"ready"),
        ):
            while not _succeeds(*step):
                assert server.poll() is None, log.read_text()
                time.sleep(0.05)
        yield f"http://127.0.0.1:{ports['s3.port']}"


class _Forward(BaseHTTPRequestHandler):
    def do_GET(self):
        size = int(self.headers.get("Content-Length", 0))
        body = b"".join(self.rfile.read(end - start) for start, end in self._paced(size))
        if len(body) < size:
            return
        self.server.requests.append((self.command, self.path))
        self.server.headers.append(self.headers)
        fault = self.server.fault(self.command, self.path)
        digest = base64.b64encode(hashlib.md5(body, usedforsecurity=False).digest()).decode()
        if self.command == "PUT" and self.server.needs_md5 and self.headers["Content-MD5"] != digest:
            fault = error(400, "InvalidRequest", "Content-MD5 is required with Object Lock")
        if "If-None-Match" in self.headers and self.server.on_condition:
            fault = self.server.on_condition
        if fault == "stall":
            self.server.ended.wait()
        elif isinstance(fault, bytes):
            self.wfile.write(fault)
        elif isinstance(fault, tuple):
            self._answer(fault[0], [("ETag", '"1"')], fault[1])
        elif fault != "close":
            with closing(http.client.HTTPConnection(self.server.target)) as connection:
                headers = self._without_condition(body) if fault == "ignore" else dict(self.headers)
                connection.request(self.command, self.path, body, headers)
                reply = connection.getresponse()
                answer = (reply.status, reply.getheaders(), reply.read())
            if fault != "lose":
                self._answer(*answer)

    def _without_condition(self, body):
        """The signature covers the header, so the request is signed again."""
        from botocore.auth import S3SigV4Auth
        from botocore.awsrequest import AWSRequest
        from botocore.credentials import Credentials

        request = AWSRequest(self.command, f"http://{self.server.target}{self.path}", data=body)
        S3SigV4Auth(Credentials(KEY, SECRET), "s3", "us-east-1").add_auth(request)
        return dict(request.headers.items())

    def log_message(self, *_):
        """Silent."""

    do_PUT = do_POST = do_DELETE = do_GET  # noqa: N815

    def _answer(self, status, headers, body):
        with suppress(OSError):
            self.send_response_only(status)
            for name, value in headers:
                if name.lower() not in {"content-length", "transfer-encoding"}:
                    self.send_header(name, value)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            for start, end in self._paced(len(body)):
                self.wfile.write(body[start:end])

    def _paced(self, size):
        """Ranges of a body, as fast as the link that all requests share carries them."""
        rate = self.server.bytes_per_second
        step = rate // 100 if rate else max(size, 1)
        for start in range(0, size, step):
            if rate:
                with self.server.link:  # A lock is not fair, so it only hands out turns.
                    now = time.monotonic()
                    end = max(self.server.free_at, now) + min(step, size - start) / rate
                    self.server.free_at = end
                time.sleep(end - now)
            yield start, min(start + step, size)


def first(fault, when=lambda *_: True, then=None):
    """A fault for the first request that `when` selects."""
    faults = iter([fault])
    return lambda method, path: next(faults, then) if when(method, path) else then


def error(status, code, message="Why"):
    return status, f"<Error><Code>{code}</Code><Message>{message}</Message></Error>".encode()


class _Proxy(ThreadingHTTPServer):
    request_queue_size = 128


@contextmanager
def proxy(endpoint="", tls=None):
    """Its `fault(method, path)` returns None, "close", "stall", a status and a body, the bytes of a
    whole reply, or "lose", which forwards the request and drops the reply.

    With `needs_md5`, an upload is refused without its Content-MD5. `on_condition` is the fault for
    a request with If-None-Match, and may be "ignore".
    """
    with _Proxy(("127.0.0.1", 0), _Forward) as server:
        server.target, server.url = (endpoint.removeprefix("http://"), f"http://127.0.0.1:{server.server_port}")
        if tls:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
            server.url = server.url.replace("http", "https")
        server.requests, server.ended = [], threading.Event()
        server.headers, server.on_condition = [], None
        server.needs_md5, server.bytes_per_second = False, 0
        server.link, server.free_at = threading.Lock(), 0
        server.fault = lambda *_: None if endpoint else "close"
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield server
        finally:
            server.ended.set()
            server.shutdown()
            thread.join()
