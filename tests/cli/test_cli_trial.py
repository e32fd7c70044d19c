"""The trial behind `cluster check` and `wait-to-stop`. The tests stop what those say may stop."""

import asyncio
import logging
import random
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import combinations

import pytest
from support.growing_world import Growing

from raftq import AsyncClient
from raftq.base.env.tls import certificates
from raftq.base.env.tls.contexts import client_context, server_context, with_certificate
from raftq.base.env.tls.stream import TlsNetwork, TlsPolicy
from raftq.base.limits import SECOND
from raftq.base.wire import operations as ops
from raftq.broker.server import Address
from raftq.broker.server.admin import trial
from raftq.checks.assess import assess
from raftq.checks.gather import gather
from raftq.checks.impact import tried_impact
from raftq.checks.remedies import Remedies
from raftq.cli.cluster.stopping import until_spared
from raftq.errors import RaftqError
from raftq.sim.environment.disk import TRIAL_PATH
from raftq.sim.environment.slow_link import SimSlowLink

NAMES = ("n1", "n2", "n3", "n4", "n5")
DISKS = {
    "hung": "a write and sync",
    "full": "the disk is full",
    "read_only": "Read-only file system",
    "errors": "Input/output error",
    "no_inodes": "No space left on device",
}
CONNECTIONS = {
    "refuses": "Connection refused",
    "drops": "no response within",
    "cannot_call": "no response within",
    "dead_port": "Connection refused",
    "expired": "certificate has expired",
    "replaced": "certificate verify failed",
}
FAULTS = DISKS | CONNECTIONS
FRESH_SECONDS = trial.FRESH_US / SECOND


@pytest.fixture(scope="module")
def contexts(tmp_path_factory):
    """The contexts with which a node dials and accepts, by the state of its certificate."""

    def load(directory):
        files = directory / "node.pem", directory / "node.key"
        sides = client_context(directory / "ca.pem"), server_context(directory / "ca.pem")
        return [with_certificate(each, *files) for each in sides]

    own, foreign = (tmp_path_factory.mktemp(name) for name in ("own", "foreign"))
    for directory in (own, foreign):
        certificates.create(directory, NAMES, 30, None)
    found = {"valid": load(own), "replaced": load(foreign)}
    certificates.issue(own, NAMES, -0.001)
    return found | {"expired": load(own)}


class Ward(Growing):
    """An idle cluster with TLS between its nodes. Every node has a replica of every group."""

    def __init__(self, contexts, size=3, *, seed=1, advertised=None, **config):
        super().__init__(*NAMES[:size], seed=seed, groups=1, start=False, replication_factor=size, **config)
        self.contexts = contexts
        self.certificates = dict.fromkeys(self.names, "valid")
        self.advertised = advertised or {}
        self.start()
        self.do(lambda client: client.create_queue("q"))
        self.run(8)

    async def _run(self, name, environment, config):
        policy = TlsPolicy(
            dial=lambda: self.contexts[self.certificates[name]][0],
            accept=lambda: self.contexts[self.certificates[name]][1],
        )
        config = replace(config, advertise=self.advertised.get(name))
        peers = TlsNetwork(environment.network, policy)
        await super()._run(name, replace(environment, peer_network=peers), config)

    def connect_client(self, names=None):
        url = ",".join(f"{name}:70" for name in names or self.nodes)
        return AsyncClient(url, outside=self.client_environment, timeout=20)

    def do(self, work, names=None):
        async def connected():
            async with self.connect_client(names) as client:
                return await work(client)

        return self.call(connected())

    def inflict(self, fault, name):
        disk, firewall = self.machines[name].disk, self.fabric.firewall
        others = [each for each in self.names if each != name]
        match fault:
            case "hung":
                disk.stall(3_600 * SECOND, times=-1)
            case "full":
                disk.capacity_bytes = disk.used_bytes + 100_000
            case "read_only":
                disk.is_read_only = True
            case "errors":
                disk.fail_syncs(-1)
            case "no_inodes":
                disk.has_inodes = False
            case "refuses" | "drops":
                firewall |= {(other, name): fault.removesuffix("s") for other in others}
            case "cannot_call":
                firewall |= {(name, other): "drop" for other in others}
            case "dead_port":
                self.fabric.listener(name, 7).close()
            case "expired" | "replaced":
                self.certificates[name] = fault

    def check(self, names=None, **options):
        facts = self.do(lambda client: gather(client, 20, **options), names)
        return assess(facts, Remedies(), ["no_backup"])

    def may_stop(self, name, seconds=25, names=None):
        async def resolves(_host):
            return True

        async def wait():
            with suppress(TimeoutError, RaftqError):
                async with asyncio.timeout(seconds):
                    await until_spared(name, connect, resolves, self.notes.append)
                    return True
            return False

        connect, self.notes = partial(self.connect_client, names), []
        return self.call(wait())

    def serves_without(self, name):
        """Kill the node, break the other connections, and write to every group."""

        async def write(client):
            await client.update_queue("q", labels={"without": name})
            await client.send("q", b"x")

        self.kill(name)
        for pair in combinations(self.nodes, 2):
            self.fabric.reset_connections(*pair)
        self.run(5)
        for each in self.nodes:  # A client may begin with a node that is cut off.
            with suppress(RaftqError):
                self.do(write, [each])
                return True
        return False


def failures(report):
    return [risk.text for risk in report.risks if risk.name == "trial_failed"]


@pytest.mark.parametrize("fault", FAULTS)
def test_a_node_that_fails_is_named_is_not_counted_on_and_may_stop(contexts, fault):
    with Ward(contexts) as ward:
        assert ward.check().survives.node is True
        sick, healthy = sorted(ward.names, key=lambda name: name in {ward.leader(0), ward.leader(1)})[:2]
        ward.inflict(fault, sick)
        ward.run(FRESH_SECONDS)
        report = ward.check()
        assert report.survives.node is False
        [text] = failures(report)
        assert f"ode {sick} " in text
        assert FAULTS[fault] in text
        assert "no_quorum" not in [risk.name for risk in report.risks]
        assert not ward.may_stop(healthy, 5)
        assert any(f"ode {sick} " in note for note in ward.notes)
        assert ward.may_stop(sick)
        assert ward.serves_without(sick)


def violations(contexts, seed):
    """Draw faults, and stop a node that may stop. Return the promises that were broken."""
    draw = random.Random(seed)
    with Ward(contexts, draw.choice([3, 3, 5]), seed=seed) as ward:
        touched = set()
        for _ in range(draw.randint(1, len(ward.names) // 2 + 1)):
            fault, (name, other) = draw.choice([*FAULTS, "one_way"]), draw.sample(ward.names, 2)
            if fault == "one_way":
                ward.fabric.firewall[name, other] = draw.choice(["refuse", "drop"])
                touched.add(other)
            ward.inflict(fault, name)
            touched.add(name)
        ward.run(2)
        survives = ward.check().survives.node
        order = draw.sample(ward.names, len(ward.names))
        name = order[0] if survives else next(filter(ward.may_stop, order), None)
        if name is None:
            is_minority = len(touched) <= len(ward.names) // 2
            return ["no node may stop for its repair"] if is_minority else []
        return [] if ward.serves_without(name) else [f"stopping {name} ended the service"]


@pytest.mark.parametrize("seed", range(8))
def test_the_cluster_serves_without_what_may_stop(contexts, seed):
    assert violations(contexts, seed) == []


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(8, 80))
def test_the_cluster_serves_without_what_may_stop_in_further_seeds(contexts, seed):
    assert violations(contexts, seed) == []


def test_without_the_trial_an_approved_stop_ends_the_service(contexts, monkeypatch):
    async def passes(*_arguments):
        return None

    monkeypatch.setattr(trial.TrialOperations, "_write", passes)
    monkeypatch.setattr("raftq.log.host.transport.links.Links.try_connect", passes)
    seeds = range(9, 49)  # The first one finds it, unless a change has redrawn the runs.
    found = (each for seed in seeds for each in violations(contexts, seed))
    assert any("ended the service" in each for each in found)


@pytest.mark.parametrize("fault", ["hung", "refuses", "cannot_call", "expired"])
def test_beside_two_failed_nodes_of_three_none_may_stop(contexts, fault):
    with Ward(contexts) as ward:
        healthy = ward.leader(0)
        sick = [name for name in ward.names if name != healthy]
        for name in sick:
            ward.inflict(fault, name)
        assert not ward.may_stop(healthy)
        assert not ward.may_stop(sick[0])
        assert "stop it without this command" in ward.notes[-1]


def test_a_failed_node_through_which_the_cluster_still_serves_may_not_stop(contexts):
    with Ward(contexts) as ward:
        hung, limping, _ = sorted(ward.names, key=lambda name: name in {ward.leader(0), ward.leader(1)})
        ward.inflict("hung", hung)
        ward.inflict("no_inodes", limping)
        ward.do(lambda client: client.send("q", b"x"))
        assert not ward.may_stop(limping)
        assert not ward.serves_without(limping)


def test_a_failed_node_that_waits_for_another_stop_is_not_told_to_go_without_asking(contexts):
    with Ward(contexts) as ward:
        assert ward.may_stop("n1")
        ward.inflict("no_inodes", "n3")
        ward.run(FRESH_SECONDS)
        assert not ward.may_stop("n3", 5)
        assert ward.notes[-1].startswith("Node n3 cannot write")


def test_the_failed_calls_of_two_nodes_do_not_let_their_healthy_target_stop(contexts):
    with Ward(contexts) as ward:
        ward.inflict("cannot_call", "n1")
        ward.inflict("replaced", "n3")
        first, second = failures(ward.check())
        assert first.startswith("No peer can connect to node n3 ")
        assert second.startswith("Node n1 cannot connect to n2 ")
        assert not ward.may_stop("n2", 5)


def test_a_link_that_fails_one_way_lets_either_end_stop_but_not_the_third_node(contexts):
    with Ward(contexts) as ward:
        ward.fabric.firewall["n3", "n1"] = "refuse"
        [text] = failures(ward.check())
        assert text.startswith("Node n3 cannot connect to n1 at n1:7: Connection refused.")
        assert not ward.may_stop("n2", 5)
        assert ward.may_stop("n1")
        ward.fabric.heal()
        ward.run(FRESH_SECONDS)
        assert ward.check().risks == []


def test_asking_for_every_node_in_turn_is_no_shutdown_of_the_cluster(contexts):
    with Ward(contexts) as ward:
        ward.inflict("no_inodes", "n3")
        assert [ward.may_stop(name, 3) for name in ("n3", "n1", "n2")] == [True, False, False]


@pytest.mark.parametrize("fault", ["kill", "pause", "power_loss"])
def test_a_node_that_is_down_fails_no_trial_of_its_peers(contexts, fault):
    with Ward(contexts, 5) as ward:
        getattr(ward.machines["n5"], fault)()
        report = ward.check(["n1"])
        assert (report.survives.node, failures(report)) == (True, [])


def test_a_node_that_is_cut_off_does_not_speak_for_the_others(contexts):
    with Ward(contexts, 5) as ward:
        for name in ward.names[:4]:
            ward.fabric.block(name, "n5")
            ward.fabric.block("n5", name)
        ward.run(10)
        assert ward.may_stop("n1", names=["n5"])
        assert ward.serves_without("n1")


@pytest.mark.parametrize("seconds", [0.3, 4])
def test_a_slow_cluster_passes_the_trial(contexts, seconds):
    with Ward(contexts) as ward:
        for one in ward.names:
            ward.machines[one].disk.stall(int(seconds * SECOND), times=-1)
        for one, other in combinations(ward.names, 2):
            for pair in ((one, other), (other, one)):
                ward.fabric.lines[pair] = SimSlowLink(delay_us=150_000, bytes_per_second=100_000, buffer_bytes=65_536)
        ward.run(20)
        assert ward.check().survives.node is True
        assert ward.may_stop("n1")


def test_a_short_trial_is_first_undecided_and_then_keeps_reporting_the_failure(contexts):
    with Ward(contexts) as ward:
        ward.inflict("drops", "n3")
        report = ward.check(trial_seconds=1)
        assert report.survives.node is None
        assert "no result yet" in failures(report)[0]
        ward.run(12)
        for _ in range(6):
            assert ward.check(trial_seconds=1).survives.node is False
            ward.run(4)


@pytest.mark.parametrize("hangs", [False, True])
def test_asking_often_costs_little_and_disturbs_nothing(contexts, caplog, hangs):
    def epochs():
        links = [node.host.links for node in ward.nodes.values()]
        return [each.link(name).epoch for each in links for name in each.up()]

    with Ward(contexts) as ward:
        disk, operations, before = ward.machines["n3"].disk, [], epochs()
        disk.on_operation = lambda _, kind, path: operations.append((kind, path))
        if hangs:
            disk.stall(3_600 * SECOND, path_contains=TRIAL_PATH)
        caplog.clear()
        with caplog.at_level(logging.INFO, "raftq.host"):
            for _ in range(45):
                ward.do(lambda client: client._call(ops.CLUSTER_TRIAL()))
                ward.run(0.2)
        assert operations.count(("create", TRIAL_PATH)) == (1 if hangs else 2)
        assert (TRIAL_PATH in disk.paths()) is hangs
        assert (epochs(), caplog.messages) == (before, [])


@pytest.mark.parametrize("fault", ["hung", "refuses"])
def test_what_if_agrees_with_the_check(contexts, fault):
    def what_if(name):
        return ward.do(lambda client: tried_impact(client, [name]))

    with Ward(contexts) as ward:
        assert what_if("n1") == (ward.do(lambda client: client.cluster.what_if("n1")), [])
        ward.inflict(fault, "n3")
        ward.run(FRESH_SECONDS)
        impact, [text] = what_if("n1")
        assert (impact["safe"], impact["queues"]) == (False, ["q"])
        assert [group["quorum"] for group in impact["groups"]] == [False, False]
        assert "ode n3 " in text
        assert what_if("n3").impact["safe"]
        assert ward.do(lambda client: client.cluster.what_if("n1"))["safe"]


def test_a_dead_client_port_is_a_risk_because_clients_cannot_fail_over_to_it(contexts):
    async def fail_over(client):
        await client.send("q", b"x")
        ward.machines["n1"].kill()
        await client.send("q", b"x")

    with Ward(contexts, advertised={name: Address(name, 71) for name in ("n2", "n3")}) as ward:
        report = ward.check()
        assert [risk.name for risk in report.risks] == ["dead_address"] * 2
        assert report.risks[0].text.startswith("Node n2 advertises n2:71 to clients, but listens on port 70: ")
        assert report.risks[0].remedy.startswith("raftq cluster wait-to-stop n2 && ")
        assert report.survives.node is True
        with pytest.raises(RaftqError, match="no node could be reached"):
            ward.do(fail_over, ["n1"])


@pytest.mark.parametrize(("advertised", "url"), [(Address("outside", 17_400), None), (Address("n3", 17_400), ["n1"])])
def test_an_address_that_may_be_translated_is_only_a_note(contexts, advertised, url):
    with Ward(contexts, advertised={"n3": advertised}) as ward:
        report = ward.check(url)
        assert report.risks == []
        [text] = [note.text for note in report.notes if note.name == "unreachable_address"]
        assert f"n3 at {advertised.host}:17400" in text
