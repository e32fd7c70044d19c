"""The commands of the upgrade page, from 0.8.0 and back, and from 0.7.0 and by both ways back to it."""

import json
from contextlib import ExitStack

import pytest
from compat_processes import EIGHTH, SEVENTH
from support.recipes import NODES, Site, blocks_of, follow, needs_programs, place_order
from support.waiting import until

import raftq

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


def upgrade_from_level_7(site):
    """The page tells the reader to put the cluster's level in its commands."""
    [(_, script)] = blocks_of("upgrade.md#upgrade-the-nodes")
    for name in NODES:
        site[name].run(script.replace("max_feature_level = 8", "max_feature_level = 7"))


def release_and_level(site):
    status = json.loads(site["workstation"].run("raftq cluster status --json"))
    return status["version"], status["feature_level"]


def orders(site):
    output = site["workstation"].run("raftq tail orders --start earliest --no-follow --json")
    return [json.loads(line)["body"] for line in output.strip().splitlines()]


def test_an_upgrade_from_level_8_can_be_rolled_back_before_and_after_the_level_is_raised(tmp_path, tree_of):
    with ExitStack() as stack:
        site = Site(tmp_path, stack)
        deploy(site, tree_of(EIGHTH))
        follow(site, "upgrade.md#upgrade-the-nodes", "upgrade.md#finish")
        assert release_and_level(site) == (raftq.__version__, 8)
        site["workstation"].run("raftq send orders finished")
        follow(site, "upgrade.md#roll-back")
        assert release_and_level(site) == ("0.8.0", 8)
        assert orders(site) == ["old", "finished"]
        place_order(site["n1"])

        follow(site, "upgrade.md#upgrade-the-nodes", "upgrade.md#finish", "upgrade.md#raise-the-level")
        until(lambda: release_and_level(site) == (raftq.__version__, 9))
        site["workstation"].run("raftq send orders raised")
        follow(site, "upgrade.md#go-back-through-a-backup")
        assert release_and_level(site) == ("0.8.0", 8)
        assert orders(site) == ["old", "finished", "raised"]


def test_both_ways_back_keep_what_was_sent_after_the_upgrade(tmp_path, tree_of):
    with ExitStack() as stack:
        site = Site(tmp_path, stack)
        run = site["workstation"].run
        deploy(site, tree_of(SEVENTH))

        upgrade_from_level_7(site)
        run("raftq send orders held")
        assert release_and_level(site) == (raftq.__version__, 7)
        follow(site, "upgrade.md#roll-back")
        assert release_and_level(site) == ("0.7.0", 7)

        upgrade_from_level_7(site)
        follow(site, "upgrade.md#finish")
        until(lambda: release_and_level(site) == (raftq.__version__, 8))
        run("raftq send orders finished")
        charged = place_order(site["n1"])
        site["n1"].run("echo processes = 1 >> /etc/raftq/node.toml")
        run("raftq queue subscribe orders billing --filter type=paid")
        run("raftq queue update-subscription orders billing --filter type=refunded")
        # The changed filter must be refused in the first step, while the nodes still run.
        _, back_up = blocks_of("upgrade.md#go-back-through-a-backup")[0]
        assert "UnsupportedVersion" in site["n1"].run(f"{back_up.strip()} 2>&1 || true")
        run("raftq queue unsubscribe orders billing")
        run("raftq queue subscribe orders billing --filter type=refunded")
        follow(site, "upgrade.md#go-back-through-a-backup")
        site["n1"].run("sed -i s/cluster-1/cluster-2/ /etc/raftq/backup.env")
        follow(site, "deploy.md#start-the-services")
        assert release_and_level(site) == ("0.7.0", 7)
        assert orders(site) == ["old", "held", "finished"]
        assert "state: succeeded" in run(f"raftq job show {charged}")
        place_order(site["n1"])
