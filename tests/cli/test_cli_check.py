"""`raftq cluster check` on simulated clusters. The tests run its remedies, and kill what it says may die."""

import asyncio
import itertools
from contextlib import suppress
from operator import methodcaller
from pathlib import Path

import pytest
from check_site import commands_in, sites
from support.secured_world import verifier

from raftq.base.limits import LOWEST_LIVE_LEVEL, MIB, SECOND
from raftq.base.reserved_names import MOVE_GUARD_PREFIX
from raftq.base.wire import operations as ops
from raftq.broker.server.access.login import LOGINS_MAX, RecentLogins
from raftq.broker.server.stats import queue_samples as queue_stats
from raftq.broker.server.stats.group_health import GroupHealth
from raftq.checks.assess import RULES
from raftq.checks.fitness_report import Remedies
from raftq.client.administration import user_admin
from raftq.embedded.readiness import not_ready
from raftq.errors import AuthenticationFailed, StorageFull


@pytest.fixture
def start(monkeypatch, tmp_path):
    with sites(monkeypatch, tmp_path) as started:
        yield started


@pytest.mark.parametrize(
    ("hosts", "racks", "factor", "risks"),
    [
        ("a", "", 3, ["single_copy"]),
        ("ab", "", 3, ["single_copy"]),
        ("abc", "", 1, ["single_copy"]),
        ("aaa", "", 3, ["shared_host"]),
        ("aabb", "", 3, ["shared_host"]),
        ("abc", "xxy", 3, ["shared_rack"]),
        ("abc", "xyz", 3, []),
        ("aabbcc", "", 3, []),
    ],
)
@pytest.mark.soak_cases("aabb--3-risks4", "aabbcc--3-risks7")
def test_the_verdict_is_what_killing_shows(start, hosts, racks, factor, risks):
    site = start(hosts, racks, replication_factor=factor)
    site.do(lambda client: client.create_queue("q", partitions=len(hosts)))
    site.apply([["cluster", "rebalance", "--wait"]])
    report = site.check()
    assert ([each["name"] for each in report["risks"]], report["unchecked"]) == (risks, [])
    nodes = {name: name for name in site.names}
    for kind, domain_of in {"node": nodes, "host": site.hosts, "rack": site.racks}.items():
        domains = sorted(set(domain_of.values()))
        losses = [[name for name in nodes if domain_of[name] == each] for each in domains]
        assert report["survives"][kind] is (all(map(site.serves_without, losses)) if losses else None)


def test_five_copies_survive_a_second_loss_but_no_third(start):
    site = start("abcde", replication_factor=5, groups=1)
    site.do(lambda client: client.create_queue("q"))
    for name, survives in [("n1", True), ("n2", False)]:
        site.kill(name)
        assert site.check()["survives"]["node"] is survives
        assert site.serves_without(["n5"]) is survives


def test_copies_that_are_still_being_made_do_not_count(start):
    site = start(replication_factor=1)
    [words] = site.remedy("single_copy")
    site.kill("n3")
    site.apply([[word for word in words if word != "--wait"]])
    site.run(3)
    assert "single_copy" in site.found()
    site.start("n3")
    site.run(2)
    site.apply([words])
    assert (site.found(), site.check()["survives"]["node"]) == ([], True)


@pytest.mark.parametrize(("risk", "hosts", "racks"), [("shared_host", "aab", ""), ("shared_rack", "abc", "xxy")])
def test_a_third_host_or_rack_and_a_rebalance_spread_the_replicas(start, risk, hosts, racks):
    site = start(hosts, racks)
    site.apply([["cluster", "configure", "--no-auto-rebalance"]])
    [[command, *words]] = site.remedy(risk, ADDRESS="d", RACK="z")
    options = dict(zip(words[::2], words[1::2], strict=True))
    assert command == "node"
    site.boot(options["--name"], join="a", labels={"rack": options["--rack"]} if racks else {})
    site.run(3)
    site.fix(risk)
    assert site.found() == []


@pytest.mark.parametrize(("hosts", "racks", "added"), [("abc", "xxx", 3), ("abcde", "xxxyz", 1)])
def test_the_nodes_to_add_leave_room_for_five_metadata_voters(start, hosts, racks, added):
    site = start(hosts, racks, groups=1)
    assert f"needs {added} more node" in site.check()["risks"][0]["text"]
    for name in "pqr"[:added]:
        site.boot(name, join="a", labels={"rack": name})
    site.run(3)
    site.apply([["cluster", "rebalance", "--wait"]])
    assert site.found() == []


def test_a_cluster_that_is_too_slow_to_be_checked_does_not_pass(start, monkeypatch):
    site = start()
    with monkeypatch.context() as slow:
        slow.setattr(GroupHealth, "query_nodes", lambda _: asyncio.sleep(3600))
        remedy = site.remedy("no_response")
    site.apply(remedy)


def test_an_ordinary_token_never_gets_the_id_of_a_dashboard_login(start, monkeypatch):
    site = start(admin_verifier=verifier())
    draws = itertools.count()
    monkeypatch.setattr(user_admin, "secure_bytes", lambda size: bytes([next(draws)]) * size)
    site.do(lambda client: client.create_token(expires_in=3600))
    assert site.found() == ["token_expiring"]


def test_a_node_without_a_rack_leaves_the_racks_unchecked(start):
    site = start("abc", "xy")
    assert site.check()["verdict"].endswith("a host: yes; a rack: unchecked.")
    assert "missing_rack" in site.found("notes")


@pytest.mark.parametrize("secured", [False, True])
@pytest.mark.parametrize("fault", ["kill", "pause"])
@pytest.mark.soak_cases("kill-False", "pause-True")
def test_nodes_that_fail_are_reported_at_once_and_leave_things_unchecked(start, fault, secured):
    site = start(**{"admin_verifier": verifier()} if secured else {})
    first = site.leader(0)
    second = next(name for name in site.names if name != first)
    for name, risk, unseen in [(first, "node_down", "disk_full"), (second, "no_quorum", "backup_old")]:
        getattr(site.machines[name], fault)()
        report = site.check()
        assert report["survives"]["node"] is False
        assert risk in [each["name"] for each in report["risks"]]
        assert unseen in [each["name"] for each in report["unchecked"]]
        assert site.remedy(risk) == [["systemctl", "restart", "raftq"]]
    for name in (first, second):
        if fault == "pause":
            site.machines[name].kill()
        site.start(name)
    site.run(5)
    assert site.found() == site.found("unchecked") == []


@pytest.mark.parametrize("risk", ["node_down", "replica_behind"])
def test_a_node_with_a_quarantined_replica_is_emptied_and_replaced(start, risk):
    site = start()
    site.group("n3", 1).quarantine("its log is inconsistent")
    assert site.check()["survives"]["node"] is False
    advised = site.remedy("replica_behind")
    site.kill("n3")
    site.wipe("n3")
    site.start("n3")
    site.run(3)
    site.apply(advised if risk == "replica_behind" else site.remedy(risk))
    site.run(10)
    assert site.found() == []


def test_a_metadata_replica_that_lost_state_is_said_to_recover_by_itself_and_does(start):
    site = start()
    follower = site.follower(0)
    site.nodes[follower].replicas.is_busy = True  # The replacement waits meanwhile.
    site.group(follower, 0).raft.may_vote = False
    [risk] = site.check()["risks"]
    [reason] = not_ready(site.nodes[follower])
    assert "recovers by itself" in risk["text"]
    assert reason.endswith("has not been replaced yet")
    site.nodes[follower].replicas.is_busy = False
    site.run(5)
    assert site.found() == not_ready(site.nodes[follower]) == []


def test_a_metadata_replica_with_a_hanging_disk_does_not_count(start):
    site = start()
    follower = site.follower(0)
    site.machines[follower].disk.stall(40 * SECOND)
    site.do(lambda client: client.cluster.configure(max_moves=7))
    site.run(5)
    report = site.check()
    assert report["survives"]["node"] is False
    assert "group 0 (metadata)" in report["risks"][0]["text"]
    site.fix("replica_behind")
    assert site.check()["survives"]["node"] is True


def test_the_node_that_bridges_a_cut_link_cannot_be_lost(start):
    site = start()
    site.do(lambda client: client.create_queue("q", retain="log"))
    site.fabric.partition(["a"], ["b"])
    site.run(20)
    assert site.check()["survives"]["node"] is False
    remedy = site.remedy("cut_link")
    assert not site.serves_without(["n3"])
    site.fabric.heal()
    site.apply(remedy)


def test_purging_a_queue_frees_the_disk(start):
    site = start("a")
    site.do(lambda client: client.create_queue("q"))
    disk = site.machines["n1"].disk
    disk.capacity_bytes = disk.used_bytes + 68 * MIB
    assert "disk_low" in site.found("notes")
    with suppress(StorageFull):
        for _ in range(40):
            site.do(lambda client: client.send("q", bytes(MIB // 4)))
    site.run(3)
    site.fix("disk_full", QUEUE="q")
    site.run(60)
    assert "disk_full" not in site.found()


def test_a_held_feature_level_is_only_a_note(start):
    site = start(max_feature_level=LOWEST_LIVE_LEVEL)
    assert site.found() == site.found("unchecked") == []
    assert "held_feature_level" in site.found("notes")


@pytest.mark.parametrize("seconds", [1, 3600])
def test_an_expired_or_expiring_token_is_replaced(start, seconds):
    site = start(admin_verifier=verifier())
    request = {"id": "rqt_" + "a" * 16, "verifier": verifier(), "expires_in": seconds * SECOND}
    site.do(lambda client: client._call(ops.CREATE_TOKEN(**request)))
    site.run(2)
    site.fix("token_expiring")
    assert site.found() == []


def test_an_expired_token_outlasts_the_new_ones_of_others_but_blocks_none(start, monkeypatch):
    def create(digit, user):
        request = ops.CREATE_TOKEN(id="rqt_" + digit * 16, user=user, verifier=verifier(), expires_in=SECOND)
        site.do(lambda client: client._call(request))
        site.run(2)

    def locked_out():
        facts = site.do(lambda client: client._call(ops.CLUSTER_FACTS()))
        return sorted(token["user"] for token in facts["tokens"])

    site = start("a", admin_verifier=verifier())
    site.apply([["user", "create", "shop", "--no-password"]])
    create("a", "shop")
    create("0", "admin")  # This is the id of a dashboard login.
    assert locked_out() == ["shop"]
    monkeypatch.setattr("raftq.broker.metadata.accounts.MAX_CREDENTIALS_PER_USER", 1)
    create("b", "admin")
    assert locked_out() == ["admin", "shop"]
    create("c", "admin")
    assert "admin" in locked_out()
    site.apply([["user", "token", "revoke", "rqt_" + "c" * 16]])
    assert "admin" not in locked_out()


def test_the_restart_for_one_process_waits_until_the_others_can_stop(start):
    site = start("aabc", names=["n1", "n1.2", "n2", "n3"])
    restart = ["systemctl", "restart", "raftq"]
    site.kill("n1.2")
    site.run(4)
    assert site.remedy("node_down") == [["cluster", "wait-to-stop", "n1"], restart]
    site.kill("n1")
    site.run(4)
    assert site.remedy("node_down") == [restart]


def test_replicas_that_left_a_failed_host_are_spread_only_once_it_is_back(start):
    site = start("aabc", groups=1)
    site.kill("n4")
    site.run(2)
    site.apply([["cluster", "drain", "n4", "--wait"], ["cluster", "drain", "n4", "--cancel"]])
    # The check sees the cluster as one node does, which may be a follower that has yet to apply the cancellation.
    site.until(lambda: len({site.group(name, 0).applied_index for name in ("n1", "n2", "n3")}) == 1)
    [risk] = [each for each in site.check()["risks"] if each["name"] == "shared_host"]
    assert "first start n4" in risk["text"]


def without_host_c(start, hosts, **config):
    """Return a site whose host c is past the down timeout, and the nodes of that host."""
    site = start(hosts, groups=2, **config)
    site.apply([["cluster", "configure", "--down-timeout", "3s"]])
    lost = [name for name in site.names if site.hosts[name] == "c"]
    for name in lost:
        site.kill(name)
    site.run(8)
    return site, lost


@pytest.mark.parametrize(("hosts", "factor"), [("aabbcc", 3), ("aaabbcc", 5)])
@pytest.mark.soak_cases("aaabbcc-5")
def test_a_rebuild_waits_until_the_failed_host_is_given_up(start, hosts, factor):
    site, lost = without_host_c(start, hosts, replication_factor=factor)
    assert site.found() == ["node_down", "node_down", "rebuild_waiting"]
    assert f"1, 2 waits for {', '.join(lost)} on c," in site.raftq("cluster", "check").stdout
    for name in lost:
        site.apply([["cluster", "remove", name, "--dry-run"]])
    site.fix("rebuild_waiting")
    assert site.found() == ["shared_host"]


def test_a_rebuild_waits_until_the_failed_host_returns(start):
    site, lost = without_host_c(start, "aabc")
    assert "groups 0 (metadata), 1, 2 waits for n4 on c" in site.check()["risks"][1]["text"]
    site.start(*lost)
    site.run(4)
    assert site.found() == []


@pytest.mark.soak
def test_a_host_that_cannot_be_given_up_is_replaced_by_others(start):
    site, _ = without_host_c(start, "aaabcc", replication_factor=5)
    [[command, *_]] = site.remedy("rebuild_waiting", ADDRESS="d")
    assert command == "node"
    assert "add 2 other hosts" in site.check()["risks"][2]["text"]
    for name in "de":
        site.boot(name, join="a")
    site.run(4)
    assert site.found() == ["node_down", "node_down"]


def test_another_host_ends_the_wait_for_a_failed_one(start):
    site, _ = without_host_c(start, "aabc")
    site.boot("d", join="a")
    site.run(4)
    assert site.found() == ["node_down"]
    assert site.check()["survives"]["host"] is True


def test_a_program_whose_token_is_refused_gets_another(start):
    site = start(admin_verifier=verifier())
    for expected in ([], [], ["login_refused"]):
        with pytest.raises(AuthenticationFailed):
            site.do(lambda client: client.whoami(), token=f"rqt_{'a' * 16}.{'b' * 64}")
        assert site.found() == expected
    token = site.fix("login_refused", ACCOUNT="admin").strip()
    assert site.do(lambda client: client.whoami(), token=token).name == "admin"
    site.run(30)
    assert site.found() == []


def test_an_expired_token_that_a_program_still_uses_is_one_risk(start):
    site = start("a", admin_verifier=verifier())
    token = site.do(lambda client: client.create_token(expires_in=1))
    site.run(2)
    for _ in range(3):
        with pytest.raises(AuthenticationFailed):
            site.do(lambda client: client.whoami(), token=token.secret)
    [risk] = [each for each in site.check()["risks"] if token.id in each["text"]]
    assert risk["name"] == "login_refused"
    assert "of user admin expired" in risk["text"]


def test_recent_logins_are_bounded_and_a_success_ends_the_refusals():
    logins = RecentLogins()
    for number in range(1000):
        logins.record("a:1", f"user{number}", 0, is_refused=True)
    logins.record("a:2", "user999", 0, is_refused=False)
    assert [row["refusals"] for row in logins.rows(0)] == [1] * (LOGINS_MAX - 1) + [0]


def test_another_user_gets_no_yes_and_learns_of_no_queue(start):
    site = start(admin_verifier=verifier())
    site.apply([["queue", "create", "secret"], ["user", "create", "shop", "--no-password"]])
    site.do(lambda client: client.send("secret", b"x"))
    site.login = {"token": site.do(lambda client: client.create_token("shop")).secret}
    result = site.raftq("cluster", "check")
    text = result.stdout
    assert result.exit_code == 1
    assert text.startswith("Survives losing a node: unchecked; a host: unchecked")
    assert "needs the admin permission" in text
    assert "secret" not in text
    assert {"token_expiring", "unconsumed_subscription"} <= set(site.found("unchecked"))
    assert "facts" not in site.do(lambda client: client.status())
    accepted = [f"--ignore={name}" for name in ["no_backup", *site.found("unchecked")] if name != "early_acks"]
    assert site.raftq("cluster", "check", *accepted).exit_code == 0


@pytest.mark.parametrize("name", ["raftq-orders", "--help"])
def test_unconsumed_subscriptions_go_except_for_the_last(start, name):
    site = start()
    site.do(lambda client: client.create_queue(name, partitions=2))
    site.do(lambda client: client.subscribe(name, "-billing"))
    site.do(lambda client: client.send_many(name, [b"x"] * 3))
    first, last = (commands_in(risk["remedy"]) for risk in site.check()["risks"])
    assert len(site.apply(first + last).splitlines()) == 3
    assert list(site.do(lambda client: client.describe_queue(name)).subscriptions) == ["-billing"]
    assert site.found() == []


@pytest.mark.parametrize(
    ("level", "options", "text"),
    [
        (10, {"retain_seconds": 1}, "holds 3 messages beyond retain_seconds"),
        (10, {"retain_bytes": 1}, "loses messages"),
        (9, {"retain_seconds": 1}, "loses messages"),
    ],
)
def test_a_subscription_that_is_behind_its_logs_retention_is_named(start, level, options, text):
    site = start(max_feature_level=level)
    site.do(lambda client: client.create_queue("log", **options))
    site.do(lambda client: client.subscribe("log", "billing"))
    for _ in range(3):
        site.do(lambda client: client.send("log", b"x"))
    site.run(30)
    [risk] = site.check()["risks"]
    assert "Subscription billing of log log" in str(risk)
    assert text in str(risk)
    site.fix("beyond_retention")
    assert site.found() == []


def test_messages_that_are_meant_to_wait_are_no_risk(start):
    async def fill(client):
        await client.create_queue("log", retain="log")
        await client.create_queue("dead")
        await client.create_queue("paused", paused=True)
        await client.create_queue("later", dead_letter_queue="dead", delay=3600)
        await client.create_queue("busy")
        await client.subscribe("busy", MOVE_GUARD_PREFIX)
        for name in ("log", "dead", "paused", "later", "busy"):
            await client.send_many(name, [b"x"] * 3)
        return await client.receive("busy", max_messages=1)

    site = start(admin_verifier=verifier())
    client = site.new_client()
    assert site.call(fill(client))
    site.run(10)
    assert site.found() == site.found("unchecked") == []


def test_unmatched_messages_clear_when_they_stop_or_get_a_subscription(start, monkeypatch):
    monkeypatch.setattr(queue_stats, "UNMATCHED_QUIET_US", 20 * SECOND)
    site = start(groups=1)
    site.do(lambda client: client.create_queue("q"))
    site.do(lambda client: client.subscribe("q", "eu", start="latest", filter={"region": "eu"}))
    site.do(lambda client: client.unsubscribe("q", "default"))
    site.do(lambda client: client.send("q", b"x", headers={"region": "us"}))
    for seconds, risks in [(1, ["unmatched_messages"]), (20, [])]:
        site.run(seconds)
        site.do(methodcaller("_call", ops.TRANSFER_LEADER(group=1, name=site.follower(1))))
        assert site.found() == risks
    assert "formerly_unmatched" in site.found("notes")
    site.do(lambda client: client.send_many("q", [b"x", b"y"]))
    site.fix("unmatched_messages")
    assert site.found() == []


def test_many_queues_are_all_checked_and_take_few_lines(start):
    async def fill(client):
        for number in range(230):
            await client.create_queue(f"q{number}")
            await client.send(f"q{number}", b"x")

    site = start("a")
    site.do(fill)
    assert site.found().count("unconsumed_subscription") == 230
    text = site.raftq("cluster", "check").stdout
    assert "And 220 more" in text
    assert len(text.splitlines()) < 30


def test_ignore_is_repeatable_keeps_the_verdict_and_refuses_unknown_names(start):
    site = start("a")
    result = site.raftq("cluster", "check", "--ignore", "single_copy", "--ignore", "no_backup")
    verdict, scope, summary = result.stdout.splitlines()
    assert (result.exit_code, summary) == (0, "0 risks, 2 ignored.")
    assert verdict.startswith("Survives losing a node: no; a host: no")
    assert scope.startswith("Examined: the quorums of 2 groups; the trial of 1 node;")
    assert site.raftq("cluster", "check", "--ignore", "no_backups").exit_code == 2


def test_a_remedy_names_the_cluster_that_was_checked_but_not_its_password(start):
    text = start().raftq("cluster", "check", "--url", "raftq://ada:hunter2@other:1").stdout
    assert "--url raftq://other:1\n" in text
    assert "hunter2" not in text


def test_a_name_stays_one_word_in_a_shell():
    name = "it's $(echo n1); *"
    assert commands_in(Remedies().raftq("cluster replace", name)) == [["cluster", "replace", name]]


def test_the_guide_lists_every_risk():
    guide = (Path(__file__).parents[2] / "docs/operating/monitoring.md").read_text()
    assert [name for name in RULES if f"`{name}`" not in guide] == []
