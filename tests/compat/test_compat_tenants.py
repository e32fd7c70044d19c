"""Per-user limits across an upgrade from release 0.2.0."""

import pytest
from compat_processes import CURRENT, WAIT_SECONDS, Nodes, wait_for
from compat_site import PASSWORD

import raftq
from raftq.base.limits import AUTOMATIC_LEVEL

pytestmark = pytest.mark.cluster


def test_what_a_user_held_before_the_upgrade_counts_against_new_limits(second_release, tmp_path):
    password = tmp_path / "password"
    password.write_text(PASSWORD)
    login = {"user": "admin", "password": PASSWORD, "timeout": WAIT_SECONDS}

    def send(client, name):
        with client.producer("old", name=name) as producer:
            producer.send(b"x")

    with Nodes(tmp_path, 1) as nodes:
        nodes.start("n1", second_release, "--admin-password-file", password)
        with raftq.Client(nodes.url, **login) as client:
            client.create_queue("old")
            send(client, "first")
            assert [queue.name for queue in client.list_queues()] == ["old"]
            with pytest.raises(raftq.UnsupportedVersion):
                client.set_quota("admin", queues=1)
        nodes.stop("n1")
        nodes.start("n1", CURRENT)
        with raftq.Client(nodes.url, **login) as client:
            wait_for(
                "the current level",
                lambda: {each["feature_level"] for each in client.status()["groups"]} == {AUTOMATIC_LEVEL},
            )
            client.set_quota("admin", queues=1, producers=1)
            client.create_queue("new")
            assert [queue.creator for queue in client.list_queues()] == [None, "admin"]
            send(client, "first")
            with pytest.raises(raftq.Throttled):
                send(client, "second")
