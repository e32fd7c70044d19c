"""The settings, names and replacement of the processes of `raftq node --processes`."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from raftq.base.process_names import further_processes
from raftq.cli.servers import node_processes
from raftq.cli.servers.node_processes import settings_of_processes
from raftq.cli.servers.node_settings import load_settings
from raftq.errors import InvalidArgument

CLUSTER = "n1=a:7500,n2=b:7500,n3=c:7500"


@pytest.fixture
def processes(tmp_path):
    def derive(**given):
        base = {"name": "n1", "data": str(tmp_path), "processes": 3}
        return settings_of_processes(load_settings(None, base | given))

    return derive


@pytest.mark.parametrize(
    ("given", "bound", "advertised"),
    [
        ({"cluster": CLUSTER}, "a:7502", "a:7502"),
        ({"cluster": CLUSTER, "peer_listen": "0.0.0.0:7500"}, "0.0.0.0:7502", "a:7502"),
        ({"cluster": CLUSTER, "peer_listen": "[::]:900", "peer_advertise": "a:7500"}, "[::]:902", "a:7502"),
        ({"seeds": "n1.example,n2.example", "listen": "0.0.0.0:7400"}, "0.0.0.0:7502", "n1.example:7502"),
        ({"join": "raftq://b", "peer_listen": "[::1]:7500"}, "[::1]:7502", "[::1]:7502"),
    ],
)
def test_all_processes_have_the_peer_host_of_the_first(processes, given, bound, advertised):
    third = processes(**given)[2]
    assert (third.name, third.peer_listen, third.peer_advertise) == ("n1.3", bound, advertised)
    assert (third.cluster, third.seeds) == (None, None)


def test_processes_share_the_budget_and_only_the_first_resets_a_password(processes):
    found = processes(cluster=CLUSTER, buffer_memory="30MiB", reset_admin_password=True)
    assert [each.buffer_memory for each in found] == [10 * 2**20] * 3
    assert [each.reset_admin_password for each in found] == [True, False, False]
    assert found[0].groups == 9


def test_ports_count_up_unless_they_are_left_open(processes):
    second = processes(cluster=CLUSTER, advertise="nat.example", admin_listen="a:7600")[1]
    assert (second.listen, second.admin_listen) == ("127.0.0.1:7401", "a:7601")
    assert second.advertise == "nat.example:0"


@pytest.mark.parametrize(
    ("given", "problem"),
    [
        ({"processes": 0}, "processes"),
        ({"processes": 101}, "processes"),
        ({"listen": "a:7498"}, "client ports 7498 to 7500, but the peer ports begin at 7500"),
        ({"listen": "a:65534"}, "port 65536"),
        ({"buffer_memory": "2MiB"}, "each needs 1 MiB"),
        ({"cluster": "n1=a:7500,n2=a:7501"}, "which is node n2's"),
        ({"cluster": "n1=a:0"}, "fixed peer port"),
    ],
)
def test_settings_that_cannot_work_are_refused(processes, given, problem):
    with pytest.raises(InvalidArgument, match=problem):
        processes(**{"cluster": CLUSTER} | given)


def test_a_similar_name_on_another_host_is_no_process():
    hosts = {"n1": "a", "n1.2": "a", "n1.3": "b", "n1.02": "a", "n10": "a", "n2.2": "c"}
    assert further_processes("n1", hosts) == ["n1.2"]
    assert further_processes("n2", hosts) == ["n2.2"]


@pytest.mark.parametrize("has_quorum", [False, True])
def test_an_empty_process_gives_up_its_old_directory_only_if_no_group_needs_it(monkeypatch, has_quorum):
    groups = [{"voters": ["n1.2", "n2", "n3"], "quorum": each} for each in (True, has_quorum)]
    client = AsyncMock()
    client.__aenter__.return_value = client
    client.cluster.what_if.return_value = {"groups": groups}
    monkeypatch.setattr("raftq.client.client.AsyncClient", lambda *_, **__: client)
    monkeypatch.setattr(node_processes, "_REPLACE_SECONDS", SimpleNamespace(pauses=lambda: [0, 0]))
    node = AsyncMock()
    node.name = "n1.2"
    node.server.host.identity.state = "empty"
    asyncio.run(node_processes.replace_lost_data(node, SimpleNamespace(join="raftq://a:7400")))
    assert client.replace_node.await_count == int(has_quorum)
