"""The Celery and kombu tests, on every pool, with the oldest and the newest release of Celery."""

import os
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]


def requirements(release):
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    declared = project["optional-dependencies"]["celery"]
    return [each.replace(">=", "==") for each in declared] if release == "oldest" else declared


@pytest.mark.soak
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("release", ["oldest", "newest"])
def test_release(release, tmp_path):
    packages = tmp_path / "packages"
    pip = (sys.executable, "-m", "pip", "--disable-pip-version-check", "--no-input")
    subprocess.run([*pip, "install", "--target", packages, *requirements(release)], check=True)
    tests = sorted({*HERE.glob("test_celery_*.py"), *HERE.glob("test_kombu_*.py")})
    tests.remove(HERE / Path(__file__).name)
    options = ("-v", "--tb=short", "-m", "not rabbitmq", "--basetemp", tmp_path / "tests")
    env = os.environ | {"PYTHONPATH": f"{packages}{os.pathsep}{ROOT}"}
    command = [sys.executable, "-m", "pytest", *options, *tests]
    assert subprocess.run(command, cwd=ROOT, env=env, check=False).returncode == 0
