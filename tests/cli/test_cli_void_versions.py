"""At feature level 9, a promotion and a restore warn of stored positions, and for a log of void versions."""

import json

import pytest

from raftq import Client
from raftq.embedded import Node


@pytest.fixture(scope="module")
def sites(tmp_path_factory):
    east, west = (Node(data=tmp_path_factory.mktemp(name), max_feature_level=9) for name in ("east", "west"))
    with east, west, Client(east.url) as client:
        client.create_queue("orders", retain="log", index_keys=True)
        client.create_queue("jobs")
        yield east.url, west.url


def check(run, command_for):
    """Only the commands for the log warn of versions."""
    for queue, is_void in ("orders", True), ("jobs", False):
        text, in_json = run(*command_for(queue, "text")), run(*command_for(queue, "json"), "--json")
        for result in text, in_json:
            assert result.exit_code == 0, result.stderr
            assert "positions (partition and offset)" in result.stderr
            assert ("versions and offsets handed out before" in result.stderr) == is_void
        assert json.loads(in_json.stdout)["versions_void"] is is_void
        warning = json.loads(in_json.stderr.splitlines()[-1])["warning"]
        assert json.loads(in_json.stdout)["positions_warning"] == warning
        assert ("are void" in warning) == is_void


def test_a_promotion(sites, run):
    east, west = sites
    assert run("mirror", "*", "--from", east, "--to", west, "--standby", "--once").exit_code == 0
    check(run, lambda queue, _: ("queue", "promote", queue, "--url", west))


def test_a_restore(sites, run, tmp_path):
    east, west = sites
    assert run("backup", "create", tmp_path, "--url", east).exit_code == 0
    restore = ("backup", "restore", tmp_path, "--to", west)
    check(run, lambda queue, form: (*restore, "--queue", queue, "--as", f"{queue}-{form}"))
