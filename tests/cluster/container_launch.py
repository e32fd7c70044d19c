"""Starts the scenarios that run in containers, or skips them where that is impossible."""

import io
import json
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
from container_engine import ISOLATE

from raftq.base.env.tls import certificates

ROOT = Path(__file__).resolve().parents[2]


def need(*programs):
    if missing := [each for each in programs if not shutil.which(each)]:
        pytest.skip(f"needs {', '.join(missing)}; .ci/run shows how to install it")


def extract_release(directory, commit, *paths):
    """Put these paths of a release in the directory."""
    need("git")
    command = ["git", "archive", "--format=zip", commit, *paths]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, check=False)
    if done.returncode:
        pytest.skip(f"needs commit {commit} in the git history; run `git fetch --unshallow`")
    with zipfile.ZipFile(io.BytesIO(done.stdout)) as archive:
        archive.extractall(directory)
    return directory


def play(scenario, directory, specs=None, script="container_scenarios.py"):
    need("unshare", "nsenter", "ip", "mount")
    trial = "ip link add type veth; ip link add type bridge; unshare --map-user=10001 true"
    tried = subprocess.run([*ISOLATE, "sh", "-ec", trial], capture_output=True, check=False)
    if tried.returncode:
        pytest.skip(f"needs user and network namespaces: {tried.stderr.decode().strip()}")
    tls = directory / "etc/raftq/tls"
    certificates.create(tls, ["*.mq-nodes.shop.svc.cluster.local"], 30, ["mq-gateway.shop.svc.cluster.local"])
    for old, new in {"ca.pem": "ca.crt", "node.pem": "tls.crt", "node.key": "tls.key"}.items():
        (tls / old).rename(tls / new)
    (directory / "specs.json").write_text(json.dumps(specs))
    script = Path(__file__).with_name(script)
    try:
        subprocess.run([*ISOLATE, sys.executable, script, scenario, directory], check=True)
    finally:
        for log in sorted(directory.glob("*.log")):
            print(f"--- {log.name}\n{log.read_text()}")
