"""Test the built wheel with the lower bounds of its dependencies: first without extras, then with some."""

import json
import os
import socket
import subprocess
import sys
import tempfile
import tomllib
import venv
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet

ROOT = Path(__file__).resolve().parents[1]
PIP = (sys.executable, "-m", "pip", "--disable-pip-version-check", "--no-input")

EXTRAS = ("s3", "django")
"""Those whose lower bounds are tested too."""

TEST_TOOLS = ("pytest", "pytest-benchmark", "pytest-timeout", "pytest-xdist", "hypothesis")
FORMAT_TESTS = (
    "tests/contrib/django_backend/test_django_backend.py",
    "tests/base/env/test_env_dependencies.py",
    "tests/copies/stores/test_stores_s3.py",
    "tests/copies/stores/test_stores_s3_replies.py",
    "tests/broker/metadata",
    "tests/broker/queue/test_queue_commands.py",
    "tests/base/wire",
)
"""The tests that depend most on what msgspec, cbor2, botocore, urllib3 and Django return and raise."""

SPARK_TEST = "tests/spark/test_spark_pipeline.py::test_a_submitted_job_at_a_site"
SPARK_FAULTS_TESTS = (
    "tests/spark/test_spark_pipeline.py::test_a_standalone_cluster_that_loses_a_task_and_a_leader",
    "tests/spark/test_spark_pipeline.py::test_a_lost_executor_changes_no_result",
)
"""Too slow for CI. They run with the pinned Spark."""

RENDER_ALL_HELP = """
import typer.main, typer.testing
from raftq.cli.main import app

def visit(command, path):
    result = typer.testing.CliRunner().invoke(app, [*path, "--help"], catch_exceptions=False)
    assert result.exit_code == 0, (path, result.output)
    if hasattr(command, "list_commands"):
        context = typer.Context(command)
        for name in command.list_commands(context):
            visit(command.get_command(context, name), [*path, name])

visit(typer.main.get_command(app), [])
"""

USE_EXTRAS = """
import sys, raftq

raftq.enable_tracing()
bodies = [b"an order " * 100] * 10
keys = dict.fromkeys(["encrypted", "encrypted-dead"], bytes(range(32)))
with raftq.Client(sys.argv[1], encryption_keys=keys) as client:
    for name in "lz4", "zstd", "encrypted":
        options = {"encrypted": True} if name == "encrypted" else {"compression": name}
        client.create_queue(f"{name}-dead", **options)
        client.create_queue(name, dead_letter_queue=f"{name}-dead", **options)
        client.send_many(name, bodies)
        client.nack(client.receive(name, max_messages=10, wait=20), reject=True)
        for body in bodies:
            forwarded = client.receive(f"{name}-dead", max_messages=1, wait=20)
            assert [each.body for each in forwarded] == [body], client.why(name)
"""
"""Run by this environment's client, which has every extra, against a node that has none."""


def lowest(declared: str) -> str:
    """Pin a requirement to its lower bound."""
    requirement = Requirement(declared)
    (bound,) = (each.version for each in requirement.specifier if each.operator in {">=", "=="})
    requirement.specifier = SpecifierSet(f"=={bound}")
    return str(requirement)


def run(*command: str | Path, status: int = 0) -> str:
    """Return a command's output; exit if it crashes or ends with another status."""
    done = subprocess.run(command, capture_output=True, text=True, timeout=660, check=False)
    if done.returncode != status or "Traceback" in done.stderr:
        words = " ".join(map(str, command))
        sys.exit(f"{words}: exit status {done.returncode}\n{done.stdout}{done.stderr}")
    return done.stdout


def install(directory: Path, pins: list[str]) -> Path:
    """Install the wheel, without extras, in a new virtual environment and return its bin directory."""
    run(*PIP, "wheel", "--no-deps", "--wheel-dir", directory, ROOT)
    venv.create(directory / "venv", symlinks=True)
    programs = directory / "venv" / "bin"
    run(*PIP, "--python", programs / "python", "install", "--no-compile", *directory.glob("*.whl"), *pins)
    return programs


def smoke_test(programs: Path, data: Path) -> None:
    raftq = programs / "raftq"
    run(programs / "python", "-I", "-c", RENDER_ALL_HELP)
    run(raftq, "queue", "create", status=2)
    with socket.create_server(("127.0.0.1", 0)) as unused:
        peer = f"127.0.0.1:{unused.getsockname()[1]}"
    addresses = ("--listen", "127.0.0.1:0", "--admin-listen", "127.0.0.1:0", "--peer-listen", peer)
    command = (raftq, "node", "--name", "n1", "--data", data, "--log-level", "WARNING", "--json")
    with subprocess.Popen((*command, *addresses), stdout=subprocess.PIPE) as node:
        try:
            assert node.stdout is not None
            started = json.loads(node.stdout.readline())
            url = ("--url", f"raftq://{started['listen']}")
            run(raftq, "queue", "create", "jobs", *url)
            run(raftq, "send", "jobs", "hello", *url)
            assert "hello" in run(raftq, "receive", "jobs", *url)
            run(sys.executable, "-c", USE_EXTRAS, url[1])
            run(raftq, "cluster", "status", *url)
            with closing(HTTPConnection(started["admin_listen"], timeout=30)) as admin:
                admin.request("GET", "/metrics")
                assert b"raftq_node_is_ready 1" in admin.getresponse().read()
            node.terminate()
            assert node.wait(30) == 0
        finally:
            node.kill()
    run(raftq, "log", "verify", data)


def run_format_tests(programs: Path) -> None:
    paths = [ROOT / each for each in FORMAT_TESTS]
    # Old libraries use deprecated parts of their own, newer dependencies.
    options = ("-q", "--quick", "--tb=short", "-W", "ignore::DeprecationWarning")
    run(programs / "python", "-m", "pytest", *options, *paths)


def run_spark_test(directory: Path, extra: list[str]) -> None:
    """The oldest pyspark shadows this environment's, which supplies the other packages."""
    (pin,) = (lowest(each) for each in extra if Requirement(each).name == "pyspark")
    print("lower bounds:", pin, flush=True)
    run(*PIP, "install", "--no-deps", "--no-compile", "--target", directory, pin)
    pytest = (sys.executable, "-m", "pytest", "-q", "--tb=short", "-m", "soak")
    run("env", f"PYTHONPATH={directory}", *pytest, ROOT / SPARK_TEST)
    run(*pytest, *(ROOT / test for test in SPARK_FAULTS_TESTS))


def main() -> None:
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    extras = [each for name in EXTRAS for each in project["optional-dependencies"][name]]
    core = [lowest(declared) for declared in project["dependencies"]]
    pins = [*core, *map(lowest, extras)]
    print("lower bounds:", ", ".join(pin.partition(";")[0] for pin in pins), flush=True)
    with tempfile.TemporaryDirectory(prefix="raftq-lower-bounds-") as name:
        programs = install(Path(name), core)
        smoke_test(programs, Path(name) / "data")
        run(*PIP, "--python", programs / "python", "install", "--no-compile", *pins, *TEST_TOOLS)
        run(*PIP, "--python", programs / "python", "check")
        run_format_tests(programs)
        run_spark_test(Path(name) / "spark", project["optional-dependencies"]["spark"])
    print("lower bounds: ok")


if __name__ == "__main__":
    main()
