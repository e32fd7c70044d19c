"""Goal: a node gets what options, environment and file say, in this order, and nothing by mistake."""

import pytest

from raftq.base.env.disk import RealDisk
from raftq.base.ids import ClusterId, NodeIncarnation
from raftq.cli.servers.node import make_node
from raftq.cli.servers.node_settings import load_settings, parse_cluster
from raftq.embedded.address import parse_seeds
from raftq.errors import InvalidArgument
from raftq.log.host.identity import Identity, Member, save

FILE = """
name = "n1"
data = "d"
admin_listen = "127.0.0.1:1"
groups = 5
[cluster]
n1 = "a:1"
n2 = "b:2"
[labels]
rack = "r1"
"""


def test_a_cluster_is_a_list_of_names_and_addresses():
    assert parse_cluster("n1=a:1, n2=[::1]:2") == {"n1": "a:1", "n2": "[::1]:2"}


@pytest.mark.parametrize("text", ["", "n1", "=a:1", "n1=", "n1=a:1,,n2=b:2", "n1=a:1,n1=b:2"])
def test_a_malformed_member_list_is_refused(text):
    with pytest.raises(InvalidArgument, match="--cluster"):
        parse_cluster(text)


@pytest.mark.parametrize(("rack", "labels"), [("", {}), ("west-b", {"rack": "west-b"})])
def test_an_empty_rack_is_no_rack(tmp_path, monkeypatch, rack, labels):
    monkeypatch.setattr("raftq.cli.servers.node.Node", lambda _name, **options: options)
    given = {"name": "n1", "data": str(tmp_path), "peer_listen": "a:1", "rack": rack}
    assert make_node(load_settings(None, given))["labels"] == labels


def test_options_override_the_settings_file(tmp_path):
    path = tmp_path / "n1.toml"
    path.write_text(FILE)
    settings = load_settings(path, {"groups": 7, "data": None, "listen": "c:3"})
    assert (settings.name, settings.data, settings.groups) == ("n1", "d", 7)
    assert (settings.listen, settings.labels) == ("c:3", {"rack": "r1"})
    assert settings.members() == {"n1": "a:1", "n2": "b:2"}


@pytest.mark.parametrize(
    ("line", "named"), [("unknown = 1", "unknown"), ('groups = "many"', "groups"), ("= 1", "n1.toml")]
)
def test_a_wrong_file_is_refused(tmp_path, line, named):
    path = tmp_path / "n1.toml"
    path.write_text(f'name = "n1"\ndata = "d"\n{line}\n')
    with pytest.raises(InvalidArgument, match=named):
        load_settings(path, {})


def test_a_missing_file_is_refused(tmp_path):
    with pytest.raises(InvalidArgument, match="nothing"):
        load_settings(tmp_path / "nothing", {})


@pytest.mark.parametrize("given", [{"data": "d"}, {"name": "n1"}, {"name": "n1", "data": ""}])
def test_name_and_data_are_needed(given):
    with pytest.raises(InvalidArgument, match="a node needs"):
        load_settings(None, given)


def settings(**given):
    return load_settings(None, {"name": "n1", "data": "nowhere", **given})


def test_the_member_list_is_required_and_must_include_this_node():
    with pytest.raises(InvalidArgument, match="--cluster"):
        settings().members()
    assert settings(peer_listen="a:1").members() == {"n1": "a:1"}
    with pytest.raises(InvalidArgument, match="not this node"):
        settings(cluster="n2=b:2").members()


def test_an_address_belongs_to_one_node():
    with pytest.raises(InvalidArgument, match="gives n1 and n2 the same address, a:1"):
        settings(cluster="n1=a:1,n2=a:1,n3=b:1").members()


def directory(path, state):
    """A data directory of n1, whose cluster is n1 and n2, or is to be."""
    members = (Member("n1", "a", 1), Member("n2", "::1", 2))
    own = Identity("n1", NodeIncarnation(7), 0, ClusterId(9), state, members)
    save(RealDisk(str(path)), own)
    return {"data": str(path)}


def test_an_active_directory_supplies_the_member_list(tmp_path):
    known = {"n1": "a:1", "n2": "[::1]:2"}
    data = directory(tmp_path / "active", "active")
    assert settings(**data).members() == known
    assert settings(**data, cluster="n1=x:1", peer_listen="y:1").members() == known
    with pytest.raises(InvalidArgument, match="does not include 'n3'"):
        settings(**data | {"name": "n3"}).members()
    with pytest.raises(InvalidArgument, match="no cluster members are given"):
        settings(**directory(tmp_path / "empty", "empty")).members()


def test_peer_listen_must_match_the_member_list():
    assert settings(cluster="n1=a:1", peer_listen="a:1").members() == {"n1": "a:1"}
    with pytest.raises(InvalidArgument, match="look for it"):
        settings(cluster="n1=a:1", peer_listen="b:1").members()


def test_a_directory_that_cannot_be_written_is_named_with_what_to_do(run, tmp_path):
    file = tmp_path / "file"
    file.touch()
    result = run("node", "--name", "n1", "--data", file / "n1", "--peer-listen", "127.0.0.1:0")
    assert f"cannot write its data directory {file}/n1 (Not a directory)" in result.stderr
    assert "choose another one with --data\n" in result.stderr


def test_the_command_reports_bad_settings_in_one_line(run):
    result = run("node", "--name", "n1", "--data", "d", "--cluster", "n2=b:2")
    assert (result.exit_code, result.stdout) == (1, "")
    assert result.stderr.startswith("InvalidArgument: --cluster names n2")
    assert result.stderr.count("\n") == 1


def test_seeds_are_named_after_their_hosts():
    assert parse_seeds("mq-0.mq.svc, n2:1,n3=10.0.0.3, n4=[::1]:2,") == {
        "mq-0": "mq-0.mq.svc:7500",
        "n2": "n2:1",
        "n3": "10.0.0.3:7500",
        "n4": "[::1]:2",
    }


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"seeds": ""}, "must look like"),
        ({"seeds": []}, "names no node"),
        ({"seeds": "n1 n2"}, "must look like"),
        ({"seeds": "raftq://n1"}, "must look like"),
        ({"seeds": "n1,10.0.0.2"}, "needs a node name"),
        ({"seeds": "n1.a,n1.b"}, "names 'n1' twice"),
        ({"seeds": "n1=a:1,n2=a:2"}, "the host a twice"),
        ({"seeds": "n1=0.0.0.0"}, "wildcard"),
        ({"seeds": "n1:0,n2"}, "must not be 0"),
        ({"seeds": "n2,n3"}, "but not this node"),
        ({"seeds": "n1", "cluster": "n1=a:1"}, "replaces --cluster and --join"),
        ({"seeds": "n1", "join": "raftq://a"}, "replaces --cluster and --join"),
        ({"seeds": "n1", "listen": "0.0.0.0:0"}, "needs a port in --listen"),
    ],
)
def test_seeds_that_cannot_work_are_refused(tmp_path, given, message):
    with pytest.raises(InvalidArgument, match=message):
        make_node(load_settings(None, {"name": "n1", "data": str(tmp_path), **given}))


@pytest.mark.parametrize("host", ["b", "[fd00::1]"])
def test_a_new_peer_host_keeps_the_stored_port(tmp_path, host):
    given = settings(**directory(tmp_path, "active"), peer_advertise=host)
    assert given.peer_options() == (None, f"{host}:1")
