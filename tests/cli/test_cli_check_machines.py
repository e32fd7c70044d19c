"""What `raftq cluster check` finds out about the nodes' machines, and what it says that it examined."""

from dataclasses import replace

import pytest
from check_site import sites
from support.secured_world import verifier

from raftq.base.env import FileSystem
from raftq.base.limits import SECOND
from raftq.broker.server.admin.cluster_check import FactsOperation
from raftq.checks.fitness_report import Remedies
from raftq.checks.gather import gather
from raftq.checks.node_risks import wrong_clock

HOUR = 3_600 * SECOND
SUBJECTS = [
    *("quorums", "trial", "addresses", "kernels", "disks", "file_systems", "clocks", "access"),
    *("backups", "tokens", "acks", "subscriptions"),
]


@pytest.fixture
def start(monkeypatch, tmp_path):
    with sites(monkeypatch, tmp_path) as started:
        yield started


def texts(report, kind):
    return {each["name"]: each["text"] for each in report[kind]}


def set_kernels(site, kernels):
    for name, kernel in zip(site.names, kernels, strict=True):
        site.machines[name].machine.kernel = kernel


def test_a_healthy_cluster_has_no_note_and_is_examined_in_full(start):
    site = start()
    report = site.check()
    assert report["risks"] == report["notes"] == report["unchecked"] == []
    assert list(texts(report, "examined")) == SUBJECTS
    text = site.raftq("cluster", "check").stdout
    assert all(each in text for each in texts(report, "examined").values())


def test_what_a_user_may_not_see_is_not_called_examined(start):
    site = start(admin_verifier=verifier())
    site.apply([["user", "create", "shop", "--no-password"]])
    site.login = {"token": site.do(lambda client: client.create_token("shop")).secret}
    report = site.check()
    assert list(texts(report, "examined")) == ["quorums", "addresses", "disks"]
    for name in ("volatile_data", "wrong_clock", "early_acks"):
        assert "admin permission" in texts(report, "unchecked")[name]


def test_a_node_that_is_down_or_has_no_known_kernel_is_not_called_examined(start, monkeypatch):
    def of_node(self, current=FactsOperation.of_node):
        facts = current(self)
        if self.context.config.name == "n3":
            facts["machine"]["kernel"] = None
        return facts

    monkeypatch.setattr(FactsOperation, "of_node", of_node)
    site = start()
    report = site.check()
    assert report["survives"]["host"] is True
    assert "n3 is unknown" in texts(report, "notes")["hosts"]
    site.kill("n3")
    report = site.check()
    assert "no response from n3" in texts(report, "unchecked")["wrong_clock"]
    assert texts(report, "examined")["clocks"] == "the clocks of 2 nodes"
    assert report["notes"] == []


@pytest.mark.parametrize(
    ("hosts", "kernels", "survives"),
    [("abc", "xxx", False), ("abc", "xyx", False), ("aab", "xyz", False), ("abc", "xyz", True)],
)
def test_nodes_on_one_kernel_or_one_address_are_one_host(start, hosts, kernels, survives):
    site = start(hosts, groups=1)
    set_kernels(site, kernels)
    report = site.check()
    assert report["survives"] == {"node": True, "host": survives, "rack": None}
    assert list(texts(report, "risks")) == ([] if survives else ["shared_host"])
    assert survives or "--join" in report["risks"][0]["remedy"]
    assert ("shared_kernel" in texts(report, "notes")) == (len(set(kernels)) < 3)


def test_unknown_kernels_are_not_one_kernel(start):
    site = start()
    set_kernels(site, [None] * 3)
    report = site.check()
    assert report["survives"]["host"] is True
    assert list(texts(report, "notes")) == ["hosts"]


def test_the_remedy_for_a_shared_kernel_lets_the_cluster_lose_it(start):
    site = start("abcd")
    site.do(lambda client: client.create_queue("q", partitions=4))
    set_kernels(site, "xxyz")
    assert site.check()["survives"]["host"] is False
    assert not site.serves_without(["n1", "n2"])
    site.fix("shared_host")
    report = site.check()
    assert (report["survives"]["host"], report["risks"]) == (True, [])
    assert site.serves_without(["n1", "n2"])


def test_data_that_a_reboot_erases_is_a_risk(start):
    site = start()
    site.machines["n2"].machine.file_system = FileSystem("tmpfs", is_volatile=True)
    site.machines["n3"].machine.file_system = None
    report = site.check()
    [risk] = report["risks"]
    assert "n2 is on tmpfs" in risk["text"]
    assert "n3" in texts(report, "unchecked")["volatile_data"]
    assert texts(report, "examined")["file_systems"] == "the file systems of 2 nodes"
    assert site.remedy("volatile_data") == [["cluster", "wait-to-stop", "n2"]]


@pytest.mark.parametrize(
    ("shifts", "expected"),
    [
        ({"n2": 3 * HOUR}, ["n2 is about 3 h ahead of that of n"]),
        ({"n1": -20 * SECOND}, ["n1 is about 20 s behind that of n"]),
        ({"n1": HOUR, "n3": -HOUR}, ["n1 is about 60 min ahead of", "n3 is about 60 min"]),
        ({"n1": 8 * SECOND, "n3": -8 * SECOND}, ["n1 is", "n3 is"]),
        (dict.fromkeys(["n1", "n2", "n3"], 3 * HOUR), ["ahead of that of the machine"]),
        ({"client": 3 * HOUR}, ["behind that of the machine"]),
        ({"n2": 8 * SECOND}, []),
    ],
)
def test_a_wrong_clock_is_a_risk_from_the_moment_that_it_jumps(start, shifts, expected):
    site = start(groups=1)
    for name, micros in shifts.items():
        site.machines[name].clock.jump_wall(micros)
    risks = site.check()["risks"]
    assert [each["name"] for each in risks] == ["wrong_clock"] * len(expected)
    for risk, words in zip(risks, expected, strict=True):
        assert words in risk["text"]
    for name, micros in shifts.items():
        site.machines[name].clock.jump_wall(-micros)
    assert site.found() == []


@pytest.mark.parametrize("delays", [(0, 0, 15), (15, 15, 15), (0, 0, 0)])
def test_a_slow_response_is_no_wrong_clock(start, delays):
    site = start(groups=1)
    facts = site.do(lambda client: gather(client, 10))
    for machine, seconds in zip(facts.machine_facts.values(), delays, strict=True):
        machine["clock"] += seconds * SECOND
    slow = replace(facts, asked=facts.asked._replace(duration=15 * SECOND))
    assert list(wrong_clock(slow, Remedies())) == []
    assert bool(list(wrong_clock(facts, Remedies()))) == any(delays)


def test_idle_queues_that_acknowledge_early_are_a_note(start):
    site = start(groups=1)
    modes = {"a": "none", "b": "leader", "c": "quorum"}
    site.apply([["queue", "create", name, "--acks", acks] for name, acks in modes.items()])
    report = site.check()
    assert report["risks"] == []
    assert "Sends to a (acks=none), b (acks=leader) are" in texts(report, "notes")["early_acks"]
    site.apply([["queue", "update", name, "--acks", "quorum"] for name in "ab"])
    assert site.found("notes") == []


PROCESSES = ["n1", "n1.2", "n1.3", "n2", "n3"]


def test_the_processes_of_one_machine_do_not_outvote_the_clocks_of_two_others(start):
    site = start("aaabc", names=PROCESSES, groups=1)
    for name in [*PROCESSES[:3], "client"]:
        site.machines[name].clock.jump_wall(3 * HOUR)
    wrong = [each["text"] for each in site.check()["risks"] if each["name"] == "wrong_clock"]
    assert [text.split()[3] for text in wrong] == PROCESSES[:3]


def test_moving_volatile_data_waits_until_all_processes_of_the_node_may_stop(start):
    site = start("aaabc", names=PROCESSES, groups=1)
    for name in PROCESSES[1:3]:
        site.machines[name].machine.file_system = FileSystem("tmpfs", is_volatile=True)
    remedies = {each["remedy"] for each in site.check()["risks"] if each["name"] == "volatile_data"}
    assert [remedy.split()[2:4] for remedy in remedies] == [["wait-to-stop", "n1"]]


def test_a_container_with_a_boot_id_of_its_own_is_not_called_examined(start):
    site = start(groups=1)
    for name in ("n1", "n2"):
        site.machines[name].machine.is_kernel_masked = True
    report = site.check()
    assert texts(report, "examined")["kernels"] == "the kernels of 1 node"
    assert "The kernel of n1, n2 is unknown" in texts(report, "notes")["hosts"]
    set_kernels(site, "xxy")
    assert site.check()["survives"]["host"] is False
