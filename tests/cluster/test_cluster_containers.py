"""Validates the Dockerfile, the Compose file and the Helm chart, and runs the commands they render."""

import json
import os
import re
import subprocess
import sys
from functools import cache

import pytest
import yaml
from container_engine import PASSWORD, PASSWORD_FILE, container_spec
from container_launch import ROOT, need, play

from raftq.embedded import Node
from raftq.version import VERSION

CHART = ROOT / "deploy/helm/raftq"
DOCKERFILE = ROOT / "deploy/docker/Dockerfile"
COMPOSE = ROOT / "deploy/docker/compose.yaml"
SECURED = "auth.secretName=admin,tls.secretName=tls,gateway.enabled=true,gateway.tlsSecretName=gateway-tls"
UNUSUAL = (
    "replicas=5,antiAffinity=preferred,storage.className=fast,image.pullSecrets[0].name=registry,"
    "nodeSelector.disk=ssd,tolerations[0].operator=Exists,podAnnotations.team=shop,"
    "extraEnv[0].name=RAFTQ_RACK,extraEnv[0].value=a,topologySpreadConstraints[0].maxSkew=1,"
    "topologySpreadConstraints[0].topologyKey=zone,"
    "topologySpreadConstraints[0].whenUnsatisfiable=DoNotSchedule,gateway.enabled=true,"
    "gateway.publicUrl=https://queues.example.com,gateway.extraArgs[0]=--region=eu-west-1"
)


def output_of(*command):
    need(command[0])
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


@cache
def render(values):
    values = values if values == SECURED else f"allowOpen=true,{values}"
    return output_of("helm", "template", "mq", CHART, "--namespace=shop", f"--set={values}")


def objects(values):
    return {(o["kind"], o["metadata"]["name"]): o for o in yaml.safe_load_all(render(values))}


def pod_spec(workload, name, host):
    return container_spec(workload["spec"]["template"]["spec"], name, host)


def chart_specs(values=SECURED):
    found = objects(values)
    nodes = found["StatefulSet", "mq"]
    domain = f"{nodes['spec']['serviceName']}.shop.svc.cluster.local"
    names = [f"mq-{ordinal}" for ordinal in range(nodes["spec"]["replicas"])]
    specs = {name: pod_spec(nodes, name, f"{name}.{domain}") for name in names}
    return specs | {"gateway": pod_spec(found["Deployment", "mq-gateway"], "gateway", "gateway")}


def compose_services():
    text = output_of("docker-compose", "--file", COMPOSE, "config", "--format=json")
    return json.loads(text)["services"]


def compose_specs():
    specs = {}
    for name, service in compose_services().items():
        [ready] = re.findall(r"http://[^']+", service["healthcheck"]["test"][-1])
        specs[name] = {
            "host": name,
            "args": service["command"],
            "env": service["environment"],
            "live": ready.replace("ready", "live"),
            "ready": ready,
        }
    return specs


def test_the_dockerfile_is_valid():
    assert output_of("dockerfile-utils", "lint", DOCKERFILE) == ""


def test_the_image_has_its_sources_and_does_not_run_as_root():
    text = DOCKERFILE.read_text()
    copied = " ".join(re.findall(r"^COPY (?!--from)(.+) \S+$", text, re.MULTILINE)).split()
    ignored = DOCKERFILE.with_suffix(".dockerignore").read_text().split()
    assert all((ROOT / path).exists() and f"!{path}" in ignored for path in copied)
    assert re.findall(r"^USER (.+)", text, re.MULTILINE) == ["10001:10001"]


def test_the_files_name_this_release():
    assert yaml.safe_load((CHART / "Chart.yaml").read_text())["appVersion"] == VERSION
    for path in (DOCKERFILE, COMPOSE, ROOT / "docs/operating/kubernetes.md"):
        assert set(re.findall(r"raftq:(\d+\.\S+)", path.read_text())) == {VERSION}


def test_the_compose_nodes_differ_only_in_name_and_volume():
    nodes = {name: each for name, each in compose_services().items() if name != "gateway"}
    for name, service in nodes.items():
        assert service["command"] == nodes["n1"]["command"]
        assert f"--seeds={','.join(nodes)}" in service["command"]
        assert service["environment"] == {"RAFTQ_NAME": name, "RAFTQ_ALLOW_OPEN": "1"}
        assert [(v["source"], v["target"]) for v in service["volumes"]] == [(name, "/var/lib/raftq")]
        assert "depends_on" not in service


def test_the_chart_renders_valid_kubernetes_objects(tmp_path):
    output_of("helm", "lint", "--strict", CHART, f"--set={SECURED}")
    path = tmp_path / "objects.yaml"
    path.write_text("".join(map(render, ("replicas=3", SECURED, UNUSUAL))))
    report = output_of("kubernetes-validate", "--strict", path)
    assert report.count("passed") == len(list(yaml.safe_load_all(path.read_text())))


@pytest.mark.parametrize("values", ["tls.secret=tls", "bufferMemory=512Mi"])
def test_the_chart_refuses_a_misspelt_value(values):
    with pytest.raises(subprocess.CalledProcessError):
        render(values)


@pytest.mark.parametrize(
    ("values", "missing"),
    [
        ("replicas=3", "auth.secretName and tls.secretName"),
        ("auth.secretName=admin", "tls.secretName"),
        ("tls.secretName=tls,allowOpen=null", "auth.secretName"),
        (f"{SECURED},tls.mode=prefer", "tls.mode=require"),
    ],
)
def test_the_chart_needs_its_secrets_or_the_switch(values, missing):
    need("helm")
    command = ["helm", "template", "mq", CHART, f"--set={values}"]
    refusal = subprocess.run(command, check=False, capture_output=True, text=True).stderr
    assert f"Set {missing}," in refusal
    assert "allowOpen=true" in refusal


def test_a_gateway_gets_only_the_ca_from_the_secret_of_the_nodes():
    pod = objects(SECURED)["Deployment", "mq-gateway"]["spec"]["template"]["spec"]
    [volume] = [each for each in pod["volumes"] if "emptyDir" not in each]
    assert "secret" not in volume, "the whole Secret has the nodes' key"
    sources = [each["secret"] for each in volume["projected"]["sources"]]
    keys = {each["name"]: [item["key"] for item in each["items"]] for each in sources}
    assert keys == {"tls": ["ca.crt"], "gateway-tls": ["tls.crt", "tls.key"]}


@pytest.mark.parametrize("secret", ["null", "tls"])
def test_the_chart_refuses_gateways_without_a_certificate_of_their_own(secret):
    need("helm")
    values = f"auth.secretName=admin,tls.secretName=tls,gateway.enabled=true,gateway.tlsSecretName={secret}"
    command = ["helm", "template", "mq", CHART, f"--set={values},allowOpen=true"]
    refusal = subprocess.run(command, check=False, capture_output=True, text=True).stderr
    assert "set gateway.tlsSecretName" in refusal


def test_only_an_open_chart_sets_the_switch():
    assert all(spec["env"]["RAFTQ_ALLOW_OPEN"] == "1" for spec in chart_specs("gateway.enabled=true").values())
    assert "RAFTQ_ALLOW_OPEN" not in render(SECURED)
    assert chart_specs(f"{SECURED},tls.mode=allow")["gateway"]["env"]["RAFTQ_ALLOW_OPEN"] == "1"  # Plain HTTP.


def test_compose_is_open_only_on_loopback():
    for service in yaml.safe_load(COMPOSE.read_text())["services"].values():
        assert service["environment"]["RAFTQ_ALLOW_OPEN"] == "1"
        assert all(port.startswith("127.0.0.1:") for port in service["ports"])
    assert "RAFTQ_ALLOW_OPEN" not in DOCKERFILE.read_text()


def test_no_unit_dumps_core():
    units = list((ROOT / "deploy/systemd").glob("*.service"))
    assert units
    assert all("LimitCORE=0" in unit.read_text().splitlines() for unit in units)


def spreading(values, workload=("StatefulSet", "mq")):
    template = objects(values)[workload]["spec"]["template"]
    constraints = template["spec"].get("topologySpreadConstraints", [])
    for constraint in constraints:
        if constraint["whenUnsatisfiable"] == "ScheduleAnyway":
            selector = constraint["labelSelector"]["matchLabels"]
            assert selector == objects(values)[workload]["spec"]["selector"]["matchLabels"]
    return [(each["topologyKey"], each["whenUnsatisfiable"]) for each in constraints]


def test_the_chart_prefers_to_spread_pods_over_zones():
    zones = ("topology.kubernetes.io/zone", "ScheduleAnyway")
    assert spreading(SECURED) == [zones]
    assert spreading(SECURED, ("Deployment", "mq-gateway")) == [zones]
    assert spreading(UNUSUAL) == [("zone", "DoNotSchedule"), zones]
    strict = UNUSUAL.replace("topologyKey=zone", f"topologyKey={zones[0]}")
    assert spreading(strict) == [(zones[0], "DoNotSchedule")]
    assert spreading("spreadOverZones=false,gateway.enabled=true") == []
    assert spreading("spreadOverZones=null") == [zones]  # As with --reuse-values.


def avoided(values, workload):
    spec = objects(values)[workload]["spec"]
    rules = spec["template"]["spec"]["affinity"]["podAntiAffinity"]
    preferences = rules["preferredDuringSchedulingIgnoredDuringExecution"]
    terms = [each["podAffinityTerm"] for each in preferences]
    assert all(term["labelSelector"] == spec["selector"] for term in terms)
    return [term["topologyKey"] for term in terms]


def test_no_other_preference_depends_on_zone_labels():
    hosts, zones = "kubernetes.io/hostname", "topology.kubernetes.io/zone"
    assert avoided(SECURED, ("Deployment", "mq-gateway")) == [hosts]
    lenient = UNUSUAL.replace("DoNotSchedule", "ScheduleAnyway")
    assert avoided(lenient, ("StatefulSet", "mq")) == [zones, hosts]
    pod = objects(lenient)["StatefulSet", "mq"]["spec"]["template"]["spec"]
    assert [each["topologyKey"] for each in pod["topologySpreadConstraints"]] == ["zone"]


def test_a_rack_in_the_values_replaces_the_zone():
    [container] = objects(UNUSUAL)["StatefulSet", "mq"]["spec"]["template"]["spec"]["containers"]
    racks = [each for each in container["env"] if each["name"] == "RAFTQ_RACK"]
    assert racks == [{"name": "RAFTQ_RACK", "value": "a"}]


@pytest.mark.parametrize(
    ("values", "budget"),
    [
        ("replicas=3", None),
        ("resources=null", None),
        ("resources.requests.memory=0.5Gi", "128MiB"),
        ("resources.requests.memory=268435456", "64MiB"),
        ("resources.requests.memory=256Mi,resources.limits.memory=512Mi", None),
        ("resources.requests.memory=256Mi,bufferMemory=1GiB", "1GiB"),
    ],
)
def test_the_budget_for_buffers_follows_the_request_unless_there_is_a_limit(values, budget):
    nodes = objects(values)["StatefulSet", "mq"]
    assert pod_spec(nodes, "mq-0", "mq-0")["env"].get("RAFTQ_BUFFER_MEMORY") == budget


@pytest.mark.parametrize(
    ("values", "host"),
    [("image.tag=latest", "[::]"), ("listenHost=0.0.0.0", "0.0.0.0")],
)
def test_the_pods_listen_on_both_families_by_default(values, host):
    specs = chart_specs(f"{values},gateway.enabled=true")
    assert {f"--listen={host}:7400", f"--admin-listen={host}:7600"} < set(specs["mq-0"]["args"])
    assert f"--listen={host}:9324" in specs["gateway"]["args"]


def test_the_chart_moves_the_nodes_to_tls_before_the_gateways():
    plain = chart_specs("auth.secretName=admin,gateway.enabled=true")
    allow, prefer = (chart_specs(f"{SECURED},tls.mode={mode}") for mode in ("allow", "prefer"))
    required = chart_specs()
    assert allow["mq-0"]["args"] == [*required["mq-0"]["args"], "--tls-mode=allow"]
    assert prefer["mq-0"]["args"] == [*required["mq-0"]["args"], "--tls-mode=prefer"]
    assert allow["gateway"] == plain["gateway"] != required["gateway"] == prefer["gateway"]


def test_nothing_in_the_chart_waits_for_readiness_before_the_cluster_is_founded():
    found = objects(SECURED)
    nodes = found["StatefulSet", "mq"]["spec"]
    service = found["Service", nodes["serviceName"]]["spec"]
    assert nodes["podManagementPolicy"] == "Parallel"
    assert (service["clusterIP"], service["publishNotReadyAddresses"]) == ("None", True)
    assert chart_specs()["mq-0"]["live"].endswith("/health/live")


@pytest.mark.parametrize("password", ["outdated", ""])
def test_the_hook_keeps_a_pod_running_while_its_login_is_refused(tmp_path, password):
    [container] = objects(SECURED)["StatefulSet", "mq"]["spec"]["template"]["spec"]["containers"]
    *shell, script = container["lifecycle"]["preStop"]["exec"]["command"]
    secret = tmp_path / "password"
    secret.write_text(password)
    # The first pause corrects the Secret.
    functions = f"""
        raftq() {{ "$PYTHON" -m raftq "$@"; }}
        sleep() {{ echo "pause $1"; printf %s '{PASSWORD}' > '{secret}'; }}
    """
    hook = [*shell, functions + script.replace(str(PASSWORD_FILE), str(secret))]
    with Node("mq-0", data=tmp_path / "data", listen="127.0.0.1:0", admin_password=PASSWORD) as node:
        login = {"RAFTQ_URL": node.url, "RAFTQ_USER": "admin"}
        env = os.environ | login | {"RAFTQ_NAME": "mq-0", "PYTHON": sys.executable}
        done = subprocess.run(hook, env=env, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stdout.splitlines()) == (0, ["pause 10", "pause 3"]), done.stderr


def test_the_hook_lets_a_pod_stop_when_the_cluster_is_gone():
    [container] = objects(SECURED)["StatefulSet", "mq"]["spec"]["template"]["spec"]["containers"]
    *shell, script = container["lifecycle"]["preStop"]["exec"]["command"]
    functions = """
        cat() { echo password; }
        raftq() { echo "ConnectionFailed: no node responds" >&2; return 1; }
    """
    done = subprocess.run([*shell, functions + script], capture_output=True, text=True, timeout=5, check=False)
    assert (done.returncode, done.stderr) == (1, "ConnectionFailed: no node responds\n")


def test_each_service_and_budget_selects_the_pods_of_one_workload():
    found = objects(SECURED)
    for (kind, name), each in found.items():
        selector = each["spec"]["selector"].get("matchLabels", each["spec"]["selector"])
        selected = [
            key[1]
            for key in (("StatefulSet", "mq"), ("Deployment", "mq-gateway"))
            if selector.items() <= found[key]["spec"]["template"]["metadata"]["labels"].items()
        ]
        assert selected == [name.removesuffix("-nodes")], (kind, name)


@pytest.mark.cluster
def test_the_chart_survives_new_addresses_and_a_lost_volume(tmp_path):
    play("new_addresses_and_a_lost_volume", tmp_path, chart_specs())


@pytest.mark.soak
@pytest.mark.parametrize(
    "scenario", ["every_volume_in_turn", "two_lost_volumes", "recovery_from_one_volume", "a_wrong_password"]
)
def test_the_chart_at_length(tmp_path, scenario):
    play(scenario, tmp_path, chart_specs())


@pytest.mark.soak
@pytest.mark.parametrize("scenario", ["new_addresses_and_a_lost_volume", "every_volume_in_turn", "two_lost_volumes"])
def test_the_compose_file_at_length(tmp_path, scenario):
    play(scenario, tmp_path, compose_specs())
