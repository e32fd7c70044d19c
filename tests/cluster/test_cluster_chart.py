"""The chart on a real control plane. Only the last test runs pods; the others report their state."""

import asyncio
import json
import shlex
import shutil

import pytest
import yaml
from container_engine import container_spec
from container_launch import extract_release, need, play
from kubernetes_plane import CHART, PROGRAMS, control_plane, image_of, is_ready, until

from raftq.base.env.entropy import RealEntropy
from raftq.base.env.network import RealNetwork
from raftq.embedded.address import free_addresses
from raftq.version import VERSION


@pytest.fixture(scope="module")
def create_namespace(tmp_path_factory):
    need(*PROGRAMS)
    ports = [each.port for each in asyncio.run(free_addresses(RealNetwork(), RealEntropy(), 3))]
    with control_plane(tmp_path_factory.mktemp("plane"), ports) as create:
        yield create


@pytest.fixture
def shop(create_namespace, tmp_path):
    return create_namespace(tmp_path.name.replace("_", "-"))


@pytest.fixture(scope="module")
def old_chart(tmp_path_factory):
    """The chart of 0.3.0, whose objects and volumes have other names."""
    return extract_release(tmp_path_factory.mktemp("release"), "4ecd4dd1", "deploy/helm") / "deploy/helm/raftq"


def roll(shop, image, count=3):
    """Report each pod of this image as ready, until `count` are. Returns all pods."""

    def step():
        pods = shop.all("pods")
        new = [pod for pod in pods.values() if image_of(pod) == image]
        for pod in new:
            shop.report(pod, ready=True)
        return len(new) == count and all(map(is_ready, new)) and pods

    return until(step)


def uids(shop, kind="pods"):
    return {name: each["metadata"]["uid"] for name, each in shop.all(kind).items()}


def stateful_set(shop, name="mq"):
    return json.loads(shop.run("kubectl", "get", "statefulset", name, "--output=json").stdout)


def option(shop, name):
    arguments = stateful_set(shop)["spec"]["template"]["spec"]["containers"][0]["args"]
    return dict(each.partition("=")[::2] for each in arguments)[name]


def seed_count(shop):
    return len(option(shop, "--seeds").split(","))


def follow(shop, advice):
    """Run the commands that a refusal prints."""
    commands = [line for line in advice.splitlines() if line.startswith("  kubectl")]
    assert commands
    for command in commands:
        shop.run(*shlex.split(command))


def application(directory, chart, *dependencies):
    """A chart that depends on `chart`."""
    shutil.copytree(chart, directory / "charts/raftq")
    listed = [{"name": "raftq", "version": "*"} | each for each in dependencies]
    fields = {"apiVersion": "v2", "name": "app", "version": "1.0.0", "dependencies": listed}
    (directory / "Chart.yaml").write_text(json.dumps(fields))
    if chart == CHART:
        values = {each.get("alias", "raftq"): {"allowOpen": True} for each in dependencies}
        (directory / "values.yaml").write_text(json.dumps(values))
    return directory


@pytest.mark.campaign("down")
@pytest.mark.parametrize(("replicas", "down"), [(3, "mq-0"), (3, "mq-1"), (5, "mq-3")])
def test_a_restart_is_refused_while_a_lower_pod_is_down(shop, replicas, down):
    shop.helm("install", f"replicas={replicas},image.tag=v1")
    shop.report(roll(shop, "raftq:v1", replicas)[down], ready=False)
    before = uids(shop)
    assert f"Not ready: {down}." in shop.refusal(f"replicas={replicas},image.tag=v2")
    shop.helm("upgrade", f"replicas={replicas},image.tag=v1,gateway.workers=2")
    assert uids(shop) == before
    roll(shop, "raftq:v1", replicas)
    shop.helm("upgrade", f"replicas={replicas},image.tag=v2")
    roll(shop, "raftq:v2", replicas)


@pytest.mark.soak
def test_a_pod_that_only_the_upgrade_repairs_is_replaced_first(shop):
    shop.helm("install", "image.tag=v1")
    shop.report(roll(shop, "raftq:v1")["mq-0"], ready=False)
    before, advice = uids(shop), shop.refusal("image.tag=v2")
    shop.helm("upgrade", "image.tag=v2,updateStrategy=OnDelete")
    assert "Not ready: mq-0." in shop.refusal("image.tag=v2")
    follow(shop, advice)
    roll(shop, "raftq:v2", 1)
    assert [name for name, uid in uids(shop).items() if uid != before[name]] == ["mq-0"]
    shop.helm("upgrade", "image.tag=v2")
    roll(shop, "raftq:v2")


@pytest.mark.soak
def test_a_bad_upgrade_stops_at_one_pod_and_is_corrected(shop):
    shop.helm("install", "image.tag=v1")
    roll(shop, "raftq:v1")
    shop.helm("upgrade", "image.tag=wrong")
    until(lambda: "raftq:wrong" in map(image_of, shop.all("pods").values()))
    assert [name for name, pod in shop.all("pods").items() if is_ready(pod)] == ["mq-0", "mq-1"]
    shop.helm("upgrade", "image.tag=v2")
    shop.call("DELETE", "pods/mq-2")  # Needed only with the gate MaxUnavailableStatefulSet.
    roll(shop, "raftq:v2")


@pytest.mark.campaign("is_old")
@pytest.mark.parametrize("is_old", [False, True])
def test_a_bad_install_is_corrected(shop, old_chart, is_old):
    shop.helm("install", "image.tag=wrong,replicas=5", chart=old_chart if is_old else CHART)
    until(lambda: len(shop.all("pods")) == 5)
    assert "Delete each pod" in shop.helm("upgrade", "image.tag=right").stdout
    assert seed_count(shop) == 3
    until(lambda: stateful_set(shop)["status"]["observedGeneration"] == 2)
    for name in ("mq-0", "mq-1", "mq-2"):
        shop.call("DELETE", f"pods/{name}")
    until(lambda: list(map(image_of, shop.all("pods").values())) == ["raftq:right"] * 3)


def test_a_pod_gets_the_zone_of_its_host_as_its_rack(shop, tmp_path):
    labels = {"topology.kubernetes.io/zone": "west-b"}
    host = {"apiVersion": "v1", "kind": "Node", "metadata": {"name": "zoned", "labels": labels}}
    (tmp_path / "host.json").write_text(json.dumps(host))
    shop.run("kubectl", "create", f"--filename={tmp_path / 'host.json'}")
    shop.helm("install", "replicas=2")
    until(lambda: len(shop.all("pods")) == 2)
    for name, target in (("mq-0", "zoned"), ("mq-1", "another")):
        binding = {"metadata": {"name": name}, "target": {"kind": "Node", "name": target}}
        shop.call("POST", f"pods/{name}/binding", binding)
    racks = [
        container_spec(pod["spec"], name, name, pod["metadata"]["labels"])["env"]["RAFTQ_RACK"]
        for name, pod in shop.all("pods").items()
    ]
    assert racks == ["west-b", ""]


def test_the_seeds_cover_every_claim_after_replicas_is_lowered(shop):
    shop.helm("install", "image.tag=v1")
    pods = roll(shop, "raftq:v1")
    assert "raftq cluster remove" in shop.refusal("image.tag=v1,replicas=1")
    for pod in pods.values():
        shop.report(pod, ready=False)
    assert "will not found" in shop.helm("upgrade", "image.tag=v1,replicas=1").stdout
    assert seed_count(shop) == 3
    shop.run("kubectl", "delete", "pvc", "data-mq-1", "data-mq-2")
    shop.helm("upgrade", "image.tag=v1,replicas=1")
    assert seed_count(shop) == 1
    shop.helm("upgrade", "image.tag=v1,replicas=1,seedCount=3")
    assert seed_count(shop) == 3


def test_disks_grow_by_the_printed_steps_without_a_restart(shop, tmp_path):
    growing = {"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "provisioner": "none"}
    growing |= {"metadata": {"name": "growing"}, "allowVolumeExpansion": True}
    (tmp_path / "class.json").write_text(json.dumps(growing))
    shop.run("kubectl", "create", f"--filename={tmp_path / 'class.json'}")
    values = "image.tag=v1,storage.className=growing,storage.size="
    shop.helm("install", f"{values}1024Gi")
    roll(shop, "raftq:v1")
    for name in shop.all("persistentvolumeclaims"):
        shop.call("PATCH", f"persistentvolumeclaims/{name}/status", {"status": {"phase": "Bound"}})
    before = uids(shop)
    shop.helm("upgrade", f"{values}1024Gi")
    assert "keep storage.size=1Ti" in shop.refusal(f"{values}1T")
    assert 'className="growing"' in shop.refusal("image.tag=v1,storage.size=1Ti")
    follow(shop, shop.refusal(f"{values}1.5Ti"))
    shop.helm("upgrade", f"{values}1.5Ti")
    until(lambda: stateful_set(shop)["status"].get("updatedReplicas") == 3)
    claims = [*shop.all("persistentvolumeclaims").values()]
    claims += stateful_set(shop)["spec"]["volumeClaimTemplates"]
    assert [each["spec"]["resources"]["requests"]["storage"] for each in claims] == ["1536Gi"] * 4
    assert uids(shop) == before


def test_a_release_of_the_old_chart_keeps_its_objects_and_values(shop, old_chart):
    shop.helm("install", "image.tag=v1", chart=old_chart)
    shop.report(roll(shop, "raftq:v1")["mq-0"], ready=False)
    before = uids(shop, "persistentvolumeclaims"), uids(shop, "services")
    assert "Not ready: mq-0." in shop.refusal("image.tag=v1")
    roll(shop, "raftq:v1")
    assert "is named mq" in shop.refusal("fullnameOverride=other")
    shop.helm("upgrade", "image.tag=v2", "--reuse-values")
    roll(shop, "raftq:v2")
    assert (uids(shop, "persistentvolumeclaims"), uids(shop, "services")) == before
    assert option(shop, "--listen") == "[::]:7400"


@pytest.mark.soak
def test_an_old_dependency_keeps_its_name_beside_a_new_one(shop, old_chart, tmp_path):
    shop.helm("install", "raftq.image.tag=v1", chart=application(tmp_path / "1", old_chart, {}))
    roll(shop, "raftq:v1")
    services = uids(shop, "services")
    both = application(tmp_path / "2", CHART, {}, {"alias": "events"})
    assert "Two raftq dependencies" in shop.refusal("raftq.image.tag=v2", both)
    shop.helm("upgrade", "raftq.image.tag=v2", chart=application(tmp_path / "3", CHART, {}))
    roll(shop, "raftq:v2")
    assert uids(shop, "services") == services
    shop.helm("upgrade", "raftq.image.tag=v2,events.image.tag=v2", chart=both)
    assert set(roll(shop, "raftq:v2", 6)) == {f"mq{a}-{n}" for a in ("", "-events") for n in "012"}


def test_an_old_dependency_keeps_its_volumes_without_lookup(shop, old_chart, tmp_path):
    def identity(chart, directory):
        rendered = shop.run("helm", "template", "mq", application(directory, chart, {})).stdout
        [found] = [each for each in yaml.safe_load_all(rendered) if each["kind"] == "StatefulSet"]
        fixed = ("serviceName", "selector", "volumeClaimTemplates")
        return found["metadata"]["name"], *(found["spec"][field] for field in fixed)

    assert identity(CHART, tmp_path / "new") == identity(old_chart, tmp_path / "old")


def test_dependencies_leave_the_name_of_the_release_to_their_parent(shop, tmp_path):
    off = {"alias": "off", "condition": "off.enabled"}
    chart = application(tmp_path, CHART, {"condition": "raftq.enabled"}, {"alias": "Big_Jobs"}, off)
    values = "global.team=shop,raftq.enabled=true,off.enabled=false,raftq.ipFamilies={IPv4}"
    shop.helm("install", values, chart=chart)
    clusters = {"mq-raftq": "mq", "mq-nodes": "mq"}
    clusters |= {"mq-big-jobs": "mq-big-jobs", "mq-big-jobs-nodes": "mq-big-jobs"}
    assert set(shop.all("services")) == set(clusters)
    pods = roll(shop, f"raftq:{VERSION}", 6)
    for name, service in shop.all("services").items():
        selector = service["spec"]["selector"].items()
        selected = [key for key, pod in pods.items() if selector <= pod["metadata"]["labels"].items()]
        assert selected == [f"{clusters[name]}-{n}" for n in range(3)]
    longest = shop.run("helm", "template", "r" * 53, chart).stdout
    names = {each["metadata"]["name"] for each in yaml.safe_load_all(longest)}
    assert (len(names), max(map(len, names))) == (6, 52 + len("-nodes"))


@pytest.mark.cluster
@pytest.mark.campaign("scenario")
@pytest.mark.parametrize(
    "scenario",
    [
        "a_pod_is_down_without_lookup",
        "a_pod_is_down_after_a_change_of_the_password",
        "upgrade_from_the_last_release_and_roll_back",
        "upgrade_with_each_pod_down",
        "a_pod_goes_down_in_a_rollout_that_is_then_rolled_back",
        "scale_up_and_down",
        "fewer_replicas_and_a_lost_volume",
        "correct_an_install_and_uninstall_with_a_pod_down",
        "delete_the_namespace_with_a_pod_down",
        "scale_to_zero_with_a_pod_down",
        "two_pods_are_deleted_together",
        "ipv6_only",
    ],
)
def test_the_chart_with_real_nodes(tmp_path, scenario):
    need(*PROGRAMS)
    if "last_release" in scenario:
        extract_release(tmp_path / "release", "1adfc8adc", "deploy/helm", "raftq")
    play(scenario, tmp_path, script="kubernetes_scenarios.py")
