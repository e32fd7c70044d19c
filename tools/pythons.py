"""Run the client, embedded, worker and Django tests on other Python versions, under both event loops."""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from packaging.requirements import Requirement

ROOT = Path(__file__).resolve().parents[1]
NEWEST = "newest"
LOOPS = ("asyncio", "uvloop")
RUN_SECONDS = 1800

TEST_PACKAGES = {
    "cryptography",
    "django",
    "django-tasks",
    "freezegun",
    "gevent",
    "opentelemetry-sdk",
    "pytest",
    "pytest-benchmark",
    "pytest-timeout",
    "pytest-xdist",
    "sentry-sdk",
    "time-machine",
}
"""The part of the extra `dev` that these tests need."""

LOOP_TESTS = (
    "tests/base/env/test_env_loop.py",
    "tests/base/env/test_env_network.py",
    "tests/base/env/test_env_streams.py",
)
TESTS = (
    "tests/client",
    "tests/embedded",
    "tests/worker",
    "tests/jobs",
    "tests/base/security/test_tls.py",
    "tests/contrib/django_backend/test_django_backend.py",
    "tests/contrib/django_backend/test_django_command.py",
    "tests/contrib/django_backend/test_django_outbox.py",
)
TYPE_CHECKS = ("tests/client/test_client_types.py", "tests/jobs/test_jobs_types.py")
"""These run mypy, whose result does not depend on the interpreter."""


def project() -> dict[str, Any]:
    return dict(tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"])


def declared_versions() -> list[str]:
    prefix = "Programming Language :: Python :: "
    classifiers = project()["classifiers"]
    return [each.removeprefix(prefix) for each in classifiers if each.startswith(f"{prefix}3.")]


def requirements() -> list[str]:
    dev = project()["optional-dependencies"]["dev"]
    return [f"{ROOT}[gateway]", *(each for each in dev if Requirement(each).name in TEST_PACKAGES)]


def output_of(*command: str | Path, **variables: str) -> str:
    """Raises: CalledProcessError, with the command's output."""
    done = subprocess.run(
        command, env=os.environ | variables, capture_output=True, text=True, timeout=RUN_SECONDS, check=True
    )
    return done.stdout.strip()


def find_python(version: str, directory: Path) -> str | None:
    """An installed interpreter, or else one from conda-forge. None if micromamba is missing too."""
    if os.sep in version:
        return version
    if version != NEWEST and (program := shutil.which(f"python{version}")):
        probe = "import ensurepip, sys; print(sys.executable)"
        try:
            return output_of(program, "-c", probe, PYENV_VERSION=version)
        except subprocess.CalledProcessError:
            pass  # A version manager's stand-in, or a Python without venv.
    if (micromamba := shutil.which("micromamba")) is None:
        return None
    package = "python" if version == NEWEST else f"python={version}"
    channel = ("--override-channels", "--channel", "conda-forge")
    output_of(micromamba, "create", "--yes", "--prefix", directory / "conda", *channel, package)
    return str(directory / "conda" / "bin" / "python")


def prepare(version: str, directory: Path) -> Path | None:
    """Create a virtual environment for the tests, and return its interpreter."""
    if (base := find_python(version, directory)) is None:
        return None
    output_of(base, "-m", "venv", directory / "venv")
    python = directory / "venv" / "bin" / "python"
    pip = (python, "-m", "pip", "--disable-pip-version-check", "--no-input")
    output_of(*pip, "install", "--no-compile", *requirements())
    return python


def run_tests(python: Path, loop: str, arguments: list[str]) -> bool:
    name = f"{output_of(python, '--version')} with {loop}"
    print(f"pythons: {name}", flush=True)
    # The tests and their child processes import the checkout, and cache its bytecode.
    variables = os.environ | {"RAFTQ_EVENT_LOOP": loop, "PYTHONPATH": str(ROOT)}
    variables.pop("PYTHONDONTWRITEBYTECODE", None)
    options = ["-q", "-n", "3", "--dist", "loadgroup", "--tb=short"]
    options += [f"--ignore={path}" for path in TYPE_CHECKS]
    command = [str(python), "-m", "pytest", *options, *LOOP_TESTS, *TESTS, *arguments]
    done = subprocess.run(command, cwd=ROOT, env=variables, timeout=RUN_SECONDS, check=False)
    print(f"pythons: {name}: {'FAILED' if done.returncode else 'ok'}", flush=True)
    return done.returncode == 0


def main() -> None:
    parser = argparse.ArgumentParser(prog="tools/pythons", description=__doc__)
    parser.add_argument("--all", action="store_true")
    parser.add_argument("--python", action="append")
    parser.add_argument("arguments", nargs="*")
    options = parser.parse_args()
    older = declared_versions()[:-1] if options.all else []
    versions = options.python or [*older, NEWEST]
    results = []
    with tempfile.TemporaryDirectory(prefix="raftq-pythons-") as name, ThreadPoolExecutor(2) as pool:
        directories = [Path(name, str(number)) for number in range(len(versions))]
        try:
            pythons = list(pool.map(prepare, versions, directories))
        except subprocess.CalledProcessError as error:
            sys.exit(f"pythons: {error}\n{error.stdout}{error.stderr}")
        for number, (version, python) in enumerate(zip(versions, pythons, strict=True)):
            if python is None:
                print(f"pythons: WARNING: SKIPPED Python {version}; install micromamba to test it")
                continue
            for position, loop in enumerate(LOOPS):
                # The halves alternate, so each test runs on both Pythons and under both loops.
                half = [] if options.all else [f"--half={(number + position) % 2}"]
                results.append(run_tests(python, loop, half + options.arguments))
    sys.exit(not all(results))


if __name__ == "__main__":
    main()
