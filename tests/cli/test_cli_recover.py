"""Goal: `raftq cluster recover` says what it will do before it does it, and does nothing unasked.

Method: a cluster in this process writes real directories, which are then taken as a dead cluster's.
"""

import asyncio
import json
import shutil

import pytest
from support.replication import replicated

from raftq import Client
from raftq.cli.cluster import recover as command
from raftq.embedded import Cluster, Node
from raftq.embedded.offline_recovery import QuorumRecovery


@pytest.fixture(scope="module")
def written(tmp_path_factory):
    data = tmp_path_factory.mktemp("recover")

    async def main():
        async with Cluster(3, data=data, groups=1) as cluster, cluster.client() as client:
            await client.create_queue("orders")
            await client.send_many("orders", [b"a line of text"] * 100)
            await replicated(data)

    asyncio.run(main())
    return data


@pytest.fixture
def survivor(written, tmp_path):
    return shutil.copytree(written / "n1", tmp_path / "n1")


def contents(directory):
    return {path: path.read_bytes() for path in directory.rglob("*") if path.name != "lock" and path.is_file()}


def test_recover_without_options_lists_the_replicas_and_changes_nothing(survivor, run, objects):
    before = contents(survivor)
    done = run("cluster", "recover", "--data", survivor)
    assert done.exit_code == 0
    assert "n1 holds:" in done.stdout
    assert "lost permanently" not in done.stdout
    (found,) = objects("cluster", "recover", "--data", survivor)
    assert [each["group"] for each in found["groups"]] == [0, 1]
    assert {each["condition"] for each in found["groups"]} == {"ok"}
    assert all(len(each["voters"]) == 3 for each in found["groups"])
    done = run("cluster", "recover", "--data", survivor, "--all", "--dry-run")
    assert done.exit_code == 0
    for words in ("lost permanently", "become committed", "a new id", "raftq cluster replace"):
        assert words in " ".join(done.stdout.split())
    assert contents(survivor) == before


def test_recover_needs_a_confirmation(survivor, run, monkeypatch):
    before = contents(survivor)
    done = run("cluster", "recover", "--data", survivor, "--all")
    assert (done.exit_code, "confirm with --yes" in done.stderr) == (1, True)
    monkeypatch.setattr(command, "_may_ask", lambda: True)
    done = run("cluster", "recover", "--data", survivor, "--all", input="n2\n")
    assert (done.exit_code, "not the node's name" in done.stderr) == (1, True)
    assert contents(survivor) == before
    done = run("cluster", "recover", "--data", survivor, "--all", input="n1\n")
    assert done.exit_code == 0
    assert "group 1 was recovered on n1, as replica" in done.stdout


@pytest.mark.parametrize(
    ("words", "says"),
    [
        (("--all", "--group", "1"), "cannot be combined with --group"),
        (("--all", "--rejoin"), "cannot be combined with --rejoin"),
        (("--all", "--survivors", "x"), "cannot be combined with --all"),
        (("--all", "--skip", "9"), "no replica here"),
        (("--undo-rejoin",), "not waiting to rejoin"),
        (("--undo-rejoin", "--all"), "cannot be combined with --all"),
        (("--skip", "1"), "needs --all or --rejoin"),
        (("--from", "x"), "exactly one --group"),
        (("--group", "1", "--from", "../n2"), "not a directory of group 1"),
        (("--group", "9"), "group 9 has no replica here"),
    ],
)
def test_invalid_options_are_refused_and_change_nothing(survivor, run, words, says):
    before = contents(survivor)
    done = run("cluster", "recover", "--data", survivor, *words, "--yes", "--json")
    assert done.exit_code == 1
    assert says in json.loads(done.stderr)["message"]
    assert contents(survivor) == before


def test_a_path_without_a_data_directory_is_refused(tmp_path, run):
    for path, says in ((tmp_path, "no file 'node'"), (tmp_path / "none", "not a directory")):
        done = run("cluster", "recover", "--data", path)
        assert done.exit_code == 1
        assert says in done.stderr
    assert not (tmp_path / "none").exists()


def test_a_running_node_is_left_alone(survivor, run):
    members = dict.fromkeys(("n2", "n3"), "127.0.0.1:1") | {"n1": "127.0.0.1:0"}

    async def main():
        node = Node("n1", data=survivor, listen="127.0.0.1:0", members=members)
        async with node:
            done = await asyncio.to_thread(run, "cluster", "recover", "--data", survivor)
            assert done.exit_code == 1
            assert "in use by process" in done.stderr

    asyncio.run(main())


def test_an_interrupted_recovery_is_finished_first(survivor, run, objects):
    with QuorumRecovery(survivor) as recovery:
        _, holdings = recovery.inspect()
        recovery.decide([held.group for held in holdings])
    (found,) = objects("cluster", "recover", "--data", survivor, "--dry-run")
    assert found == {"recovered": [], "pending": [0, 1]}
    assert (survivor / "recover").exists()
    done = run("cluster", "recover", "--data", survivor)
    assert "finished an interrupted recovery" in done.stdout
    assert "raftq backup create" in done.stdout
    assert not (survivor / "recover").exists()
    (found,) = objects("cluster", "recover", "--data", survivor)
    assert all(len(each["voters"]) == 1 for each in found["groups"])


def test_groups_that_jump_need_no_warning(survivor, run):
    command = ("cluster", "recover", "--data", survivor, "--all")
    assert "void" not in run(*command, "--dry-run").stdout
    done = run(*command, "--yes", "--json")
    report = json.loads(done.stdout)
    assert (report["versions_void"], report["positions_warning"], done.stderr) == (False, None, "")


@pytest.fixture
def at_level_9(tmp_path):
    with Node(data=tmp_path / "old", max_feature_level=9) as node, Client(node.url) as client:
        client.create_queue("orders")
    return tmp_path / "old"


def test_a_restored_directory_is_marked_only_while_its_node_is_stopped(tmp_path, run, objects):
    with Node(data=tmp_path) as node, Client(node.url) as client:
        client.create_queue("orders")
        assert "in use" in run("cluster", "restored", tmp_path).stderr
    assert "Start the node" in run("cluster", "restored", tmp_path).stdout
    (marked,) = objects("cluster", "restored", tmp_path)
    with Node(data=tmp_path) as node, Client(node.url) as client:
        assert client.send("orders", b"new").offset == marked["floor"]


def test_restored_refuses_what_it_cannot_help(at_level_9, tmp_path, run):
    before = contents(at_level_9)
    for directory, words in (at_level_9, "offsets cannot jump"), (tmp_path, "not a node's data directory"):
        done = run("cluster", "restored", directory)
        assert done.exit_code != 0
        assert words in " ".join(done.stderr.split())
    assert contents(at_level_9) == before


def test_below_level_10_it_says_that_earlier_versions_are_void(at_level_9, run):
    command = ("cluster", "recover", "--data", at_level_9, "--all")
    assert "versions handed out before the recovery are void" in run(*command, "--dry-run").stdout
    assert json.loads(run(*command, "--dry-run", "--json").stdout)["versions_void"] is False
    done = run(*command, "--yes", "--json")
    report = json.loads(done.stdout)
    assert report["versions_void"] is True
    assert report["positions_warning"] == json.loads(done.stderr.splitlines()[-1])["warning"]
    assert "positions (partition and offset)" in report["positions_warning"]
    backup, check = report["next_steps"]
    assert "prefix of its own" in backup["text"]
    assert check["command"] == "raftq cluster check"
    assert "handed out before this recovery are void" in done.stderr


def test_a_loss_is_listed_and_needs_to_be_accepted(survivor, run, objects):
    for path in survivor.glob("group-1/segment-*.log"):
        data = bytearray(path.read_bytes())
        if (position := data.find(b"rqba")) >= 0:
            data[position + 128 : position + 144] = b"\xff" * 16
            path.write_bytes(data)
    before = contents(survivor)
    words = ("cluster", "recover", "--data", survivor, "--all", "--yes")
    done = run(*words)
    assert (done.exit_code, "--accept-loss" in done.stderr) == (1, True)
    assert "are dropped" in " ".join(done.stdout.split())
    assert contents(survivor) == before
    (found,) = objects(*words, "--accept-loss")
    assert [each["needs_accept_loss"] for each in found["groups"]] == [False, True]
    assert found["groups"][1]["dropped"] == [{"queue": 1, "partition": 0, "start": 0, "stop": 100}]
    assert "were dropped" in run("log", "inspect", survivor / "group-1", "--entries").stdout


def test_log_inspect_shows_a_recovery(survivor, run, objects):
    (done,) = objects("cluster", "recover", "--data", survivor, "--all", "--yes")
    entries = objects("log", "inspect", survivor / "group-1", "--entries")
    decided = entries[-1]["recovered"]
    assert decided["node"] == "n1"
    assert decided["replica"] == done["recovered"][1]["replica"]
    assert decided["was"] in decided["former"]
    assert "recovered" not in entries[0]
    assert "RECOVERED on n1" in run("log", "inspect", survivor / "group-1", "--entries").stdout
    assert run("log", "verify", survivor).exit_code == 0


def test_log_inspect_skips_a_replica_that_was_moved_aside(survivor, objects):
    aside = survivor / "group-1.forgot-0000000000000001"
    shutil.copytree(survivor / "group-1", aside)
    assert len(objects("log", "inspect", survivor)) == 2
    assert len(objects("log", "inspect", aside)) == 1


def reports(run, path, *directories):
    path.write_text("".join(run("cluster", "recover", "--data", each, "--json").stdout for each in directories))
    return path


def test_survivors_get_one_plan_from_their_reports(written, tmp_path, run, objects):
    directories = [shutil.copytree(written / name, tmp_path / name) for name in ("n1", "n2")]
    file = reports(run, tmp_path / "survivors.json", *directories)
    words = ("cluster", "recover", "--survivors", file, "--yes", "--data")
    done = [objects(*words, each)[0] for each in directories]
    assert done[0]["sources"] == done[1]["sources"]
    for each in done:
        own = [row["group"] for row in each["sources"] if row["node"] == each["node"]]
        assert [row["group"] for row in each["recovered"]] == own
        assert each["rejoins"] == (0 not in own) == (not each["cluster"])
    for each in directories:
        again = run(*words, each)
        assert again.exit_code == 1
        assert "changed since" in again.stderr or "already prepared to rejoin" in again.stderr


def test_a_queue_that_one_survivor_has_and_the_others_metadata_lacks_needs_consent(tmp_path, run):
    data, stale = tmp_path / "cluster", tmp_path / "stale"

    async def write(queue):
        async with Cluster(3, data=data, groups=1) as cluster, cluster.client() as client:
            await client.create_queue(queue)
            await client.send(queue, b"a line of text")
            await replicated(data)

    asyncio.run(write("known"))
    shutil.copytree(data / "n1", stale)
    asyncio.run(write("later"))
    shutil.rmtree(data / "n2" / "group-0")
    file = reports(run, tmp_path / "survivors.json", stale, data / "n2")
    loss = "group 1 on n2 has messages of queue 2, which group 0 on n1 does not know"
    for directory in stale, data / "n2":
        words = ("cluster", "recover", "--data", directory, "--survivors", file, "--yes")
        before = contents(directory)
        assert json.loads(run(*words, "--json").stderr)["message"].startswith(f"{loss}; add the report")
        assert contents(directory) == before
        done = run(*words, "--accept-loss")
        assert (done.exit_code, loss in done.stdout) == (0, True)


@pytest.mark.parametrize(
    ("change", "says"),
    [
        (lambda text: "", "not among the survivors"),
        (lambda text: text + '{"node": "n2", "origin": "00", "groups": []}', "'n2' is empty"),
        (lambda text: text * 2, "reported twice"),
        (lambda text: "n1 holds:", "must hold the output"),
        (lambda text: text.replace('"origin": "', '"origin": "f'), "another cluster"),
        (lambda text: text.replace('"last_term": ', '"last_term": 9'), "has changed since"),
    ],
)
def test_reports_that_do_not_fit_are_refused(survivor, tmp_path, run, change, says):
    file = reports(run, tmp_path / "survivors.json", survivor)
    file.write_text(change(file.read_text()))
    before = contents(survivor)
    done = run("cluster", "recover", "--data", survivor, "--survivors", file, "--yes", "--json")
    assert says in json.loads(done.stderr)["message"]
    assert contents(survivor) == before


def test_a_group_can_be_skipped_or_taken_from_a_directory_moved_aside(survivor, objects):
    words = ("cluster", "recover", "--data", survivor, "--yes")
    aside = (survivor / "group-1").rename(survivor / "group-1.forgot-0000000000000001")
    kept = contents(aside)
    (done,) = objects(*words, "--group", "1", "--from", aside.name)
    assert [row["group"] for row in done["recovered"]] == [1]
    assert contents(aside) == kept
    (done,) = objects(*words, "--all", "--skip", "1")
    assert [row["group"] for row in done["recovered"]] == [0]
    assert [len(row["voters"]) for row in done["groups"]] == [3, 1]


@pytest.mark.parametrize("words", [(), ("1", "--all-lost")])
def test_abandon_needs_groups_or_all_lost(run, words):
    done = run("cluster", "abandon", *words, "--yes", "--json")
    assert "but not both" in json.loads(done.stderr)["message"]


@pytest.mark.parametrize("skip", [(), ("--skip", "1")])
def test_the_last_survivor_can_undo_a_rejoin_and_recover(survivor, run, skip):
    words = ("cluster", "recover", "--data", survivor, "--yes")
    assert run(*words, "--rejoin", *skip).exit_code == 0
    assert "--undo-rejoin" in run(*words, "--all").stderr
    before = contents(survivor)
    assert run(*words, "--undo-rejoin", "--dry-run").exit_code == 0
    assert contents(survivor) == before
    assert run(*words, "--undo-rejoin").exit_code == 0
    assert not [*survivor.glob("*.former"), *survivor.glob("*.forgot-*")]
    assert run(*words, "--all").exit_code == 0

    async def main():
        # Another process may have taken the stored port since the cluster stopped.
        async with Node("n1", data=survivor, peer_listen="127.0.0.1:0") as node, node.client() as client:
            return await client.receive("orders", max_messages=100, wait=30)

    assert len(asyncio.run(main())) == 100


@pytest.mark.parametrize("accepts_loss", [False, True])
def test_a_damaged_log_does_not_keep_a_node_from_rejoining(survivor, run, accepts_loss):
    for path in survivor.glob("group-1/segment-*.log"):
        path.write_bytes(path.read_bytes().replace(b"a line of text", bytes(14), 1))
    flags = ["--accept-loss"] if accepts_loss else []
    done = run("cluster", "recover", "--data", survivor, "--rejoin", "--yes", *flags)
    assert done.exit_code == 0
    assert ("group 1 was recovered" in done.stdout) == accepts_loss
    assert ("group 1 is left out" in done.stdout) != accepts_loss
    assert len(list(survivor.glob("group-1.forgot-*"))) == 1


def test_a_single_node_cannot_rejoin(tmp_path, run):
    with Node("n1", data=tmp_path) as node:
        node.ready()
    before = contents(tmp_path)
    done = run("cluster", "recover", "--data", tmp_path, "--rejoin", "--yes")
    assert (done.exit_code, "the only member" in done.stderr) == (1, True)
    assert contents(tmp_path) == before


def test_replace_without_a_quorum_points_to_recovery(tmp_path, run):
    async def main():
        async with Cluster(3, data=tmp_path, groups=1) as cluster:
            cluster.kill_node("n2")
            cluster.kill_node("n3")
            shutil.rmtree(tmp_path / "n2")
            await cluster.start_node("n2")
            words = ("cluster", "replace", "n2", "--url", cluster.url, "--timeout", "1")
            while True:
                done = await asyncio.to_thread(run, *words)
                if not done.stderr.startswith("InvalidArgument"):  # n1 has reached the empty n2.
                    return done

    done = asyncio.run(main())
    assert done.exit_code == 1
    assert "raftq cluster recover" in " ".join(done.stderr.split())
