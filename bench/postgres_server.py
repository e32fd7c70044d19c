"""One local PostgreSQL that syncs every commit."""

import asyncio
import os
import pwd
import secrets
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple

import psycopg

from raftq.bench.brokers.broker_processes import BrokerProcesses, free_ports
from raftq.bench.brokers.driver import HOST, find_program, program

_DURABLE: Final = ("--fsync=on", "--synchronous_commit=on")
"""These are the defaults, but the comparison depends on them."""
_STOP_SECONDS: Final = 30


class PostgresServer(NamedTuple):
    url: str
    process_id: int
    version: str


def find_postgres() -> Path | None:
    """The directory of the server's programs. Debian keeps them off the PATH."""
    in_debian = Path("/usr/lib/postgresql").glob("*/bin/initdb")
    initdb = find_program("initdb") or max(in_debian, default=None)
    return Path(initdb).resolve().parent if initdb else None


@contextmanager
def postgres_server(programs: Path) -> Iterator[PostgresServer]:
    """Yields the server once it accepts connections."""
    [port] = asyncio.run(free_ports(1))
    password = secrets.token_hex(16)
    url = f"postgresql://bench:{password}@{HOST}:{port}/postgres"

    async def is_ready() -> bool:
        try:
            psycopg.connect(url).close()
        except psycopg.OperationalError:
            return False
        return True

    with tempfile.TemporaryDirectory(prefix="postgres-bench-") as name:
        directory = Path(name)
        (directory / "password").write_text(password)
        as_owner = _hand_over(directory)
        initdb = [*as_owner, str(programs / "initdb"), "--pgdata=data", "--no-sync", "--no-locale"]
        initdb += ["--username=bench", "--pwfile=password", "--auth=scram-sha-256", "-E", "UTF8"]
        subprocess.run(initdb, cwd=directory, stdout=subprocess.DEVNULL, check=True)
        server = [*as_owner, str(programs / "postgres"), "-D", "data", *_DURABLE]
        server += [f"--listen_addresses={HOST}", f"--port={port}", "--unix_socket_directories="]
        children = BrokerProcesses(directory)
        children.start("postgres", server, {})
        try:
            asyncio.run(children.until(is_ready))
            with psycopg.connect(url) as database:
                major, minor = divmod(database.info.server_version, 10_000)
            yield PostgresServer(url, children.process_id("postgres"), f"{major}.{minor}")
        finally:
            _stop(children)


def _hand_over(directory: Path) -> list[str]:
    """Give the directory to a user that PostgreSQL accepts, which root is not.

    Returns what to put before a command to run it as that user.
    """
    if os.geteuid() != 0:
        return []
    user = pwd.getpwnam("nobody")
    for path in (directory, *directory.iterdir()):
        os.chown(path, user.pw_uid, user.pw_gid)
    identity = [f"--reuid={user.pw_uid}", f"--regid={user.pw_gid}", "--clear-groups"]
    # A change of user would clear the signal that ends the server with this process.
    return [program("setpriv"), *identity, "--pdeathsig=keep"]


def _stop(children: BrokerProcesses) -> None:
    """Ask for an immediate shutdown. SIGKILL would miss the backends, and leak shared memory."""
    if children.is_running("postgres"):
        os.kill(children.process_id("postgres"), signal.SIGQUIT)
    deadline = time.monotonic() + _STOP_SECONDS
    while children.is_running("postgres") and time.monotonic() < deadline:
        time.sleep(0.01)
    children.kill_all()
