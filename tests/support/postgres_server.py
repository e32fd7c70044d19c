"""A throwaway PostgreSQL server on the loopback interface."""

import asyncio
import os
import pwd
import secrets
import shutil
import signal
import subprocess
import tempfile
import time
from contextlib import contextmanager
from pathlib import Path

import psycopg
import pytest

from raftq.bench.brokers.broker_processes import free_ports


def find_programs():
    """The directory of the server's programs, or None. Debian keeps them off the PATH."""
    found = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    return found and Path(found).resolve().parent


class Postgres:
    def __init__(self, programs, directory):
        self._programs, self._directory = programs, directory
        self._options = {"cwd": directory}
        if os.geteuid() == 0:  # PostgreSQL refuses to run as root.
            user = pwd.getpwnam("nobody")
            os.chown(directory, user.pw_uid, user.pw_gid)
            self._options |= {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": []}
        [self._port] = asyncio.run(free_ports(1))
        password = secrets.token_hex(16)
        self.url = f"postgresql://test:{password}@127.0.0.1:{self._port}/postgres"
        (directory / "password").write_text(password)
        (directory / "password").chmod(0o644)
        command = [programs / "initdb", "-D", "data", "-U", "test", "--pwfile=password"]
        command += ["--auth=scram-sha-256", "--no-sync", "--no-locale", "--encoding=UTF8"]
        subprocess.run(command, stdout=subprocess.DEVNULL, check=True, **self._options)

    def start(self):
        command = [self._programs / "postgres", "-D", "data", "-h", "127.0.0.1", "-k", ""]
        command += ["-p", str(self._port), "-F"]  # The page cache survives `crash`.
        log = self._directory / "log"
        with log.open("ab") as output:
            self._process = subprocess.Popen(command, stderr=output, **self._options)
        deadline = time.monotonic() + 100
        while True:
            try:
                return self.connect().close()
            except psycopg.OperationalError:
                assert self._process.poll() is None, log.read_text()
                assert time.monotonic() < deadline, log.read_text()
                time.sleep(0.05)

    def crash(self):
        """Stop without a checkpoint, so that the next start recovers from the log."""
        self._process.send_signal(signal.SIGQUIT)
        self._process.wait(60)

    def connect(self):
        return psycopg.connect(self.url, autocommit=True)

    def query(self, statement):
        with self.connect() as database:
            return database.execute(statement).fetchall()


@contextmanager
def running_postgres():
    programs = find_programs()
    if programs is None:
        pytest.skip("needs PostgreSQL's initdb and postgres; install the package postgresql")
    # Not tmp_path, which another user cannot enter.
    with tempfile.TemporaryDirectory(prefix="raftq-postgres-", dir="/tmp") as directory:
        server = Postgres(programs, Path(directory))
        try:
            server.start()
            yield server
        finally:
            server.crash()
