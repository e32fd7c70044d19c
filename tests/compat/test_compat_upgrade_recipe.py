"""The commands of the upgrade page, from the last release and by both ways back to it."""

import json
from contextlib import ExitStack

import pytest
from compat_processes import LAST_LEVEL
from support.recipes import NODES, Site, follow, needs_programs, place_order
from support.waiting import until

import raftq
from raftq.base import last_release
from raftq.base.limits import FEATURE_LEVEL

pytestmark = [pytest.mark.cluster, pytest.mark.soak, needs_programs]


def deploy(site, released):
    """Installs and starts a release by the recipe, with one message in `orders`."""
    follow(site, "deploy.md#create-the-secrets", "deploy.md#install")
    for name in NODES:
        (site[name].home / "raftq-old").symlink_to(released)
        site[name].run("/opt/raftq/bin/pip install ./raftq-old")
    sections = "start-the-nodes", "log-in", "create-the-users", "install-the-services"
    follow(site, *(f"deploy.md#{each}" for each in sections))
    site["workstation"].run("raftq queue create orders; raftq send orders old")
    follow(site, "deploy.md#start-the-services")


def release_and_level(site):
    status = json.loads(site["workstation"].run("raftq cluster status --json"))
    return status["version"], status["feature_level"]


def orders(site):
    output = site["workstation"].run("raftq tail orders --start earliest --no-follow --json")
    return [json.loads(line)["body"] for line in output.strip().splitlines()]


def test_an_upgrade_can_be_rolled_back_before_and_after_the_level_is_raised(tmp_path, release):
    with ExitStack() as stack:
        site = Site(tmp_path, stack)
        deploy(site, release)
        follow(site, "upgrade.md#upgrade-the-nodes")
        assert release_and_level(site) == (raftq.__version__, LAST_LEVEL)
        site["workstation"].run("raftq send orders upgraded")
        follow(site, "upgrade.md#roll-back")
        assert release_and_level(site) == (last_release.VERSION, LAST_LEVEL)
        assert orders(site) == ["old", "upgraded"]
        place_order(site["n1"])

        follow(site, "upgrade.md#upgrade-the-nodes", "upgrade.md#raise-the-level")
        until(lambda: release_and_level(site) == (raftq.__version__, FEATURE_LEVEL))
        site["workstation"].run("raftq send orders raised")
        follow(site, "upgrade.md#go-back-through-a-backup")
        assert release_and_level(site) == (last_release.VERSION, LAST_LEVEL)
        assert orders(site) == ["old", "upgraded", "raised"]
