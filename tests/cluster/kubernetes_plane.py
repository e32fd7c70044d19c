"""A real Kubernetes API server and its controllers, on loopback. It has no scheduler and no kubelet."""

import json
import os
import ssl
import subprocess
import time
from contextlib import ExitStack, contextmanager
from http.client import HTTPSConnection
from pathlib import Path

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

PROGRAMS = ("helm", "kubectl", "etcd", "kube-apiserver", "kube-controller-manager")
CHART = Path(__file__).resolve().parents[2] / "deploy/helm/raftq"
CONTROLLERS = "statefulset,deployment,replicaset,garbagecollector,pvc-protection,namespace"
WAIT_SECONDS = 120
TOKEN = "a-token-for-the-tests"


def until(condition):
    """The scenarios run as a program of their own, so this module cannot use `waiting.until`."""
    deadline = time.monotonic() + WAIT_SECONDS
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out: {condition.__code__}"
        time.sleep(0.1)
    return result


def is_ready(pod):
    conditions = pod["status"].get("conditions", ())
    return any((each["type"], each["status"]) == ("Ready", "True") for each in conditions)


def image_of(pod):
    return pod["spec"]["containers"][0]["image"]


def _gates_for_zones():
    """From 1.35 on, a pod gets its host's zone label by default."""
    version = subprocess.check_output(["kube-apiserver", "--version"], text=True)
    return "PodTopologyLabelsAdmission=true," if " v1.34." in version else ""


@contextmanager
def control_plane(directory, ports):
    """Yields a function that makes a `Namespace`. RAFTQ_TEST_GATES sets feature gates."""
    etcd, peer, api = (f"127.0.0.1:{port}" for port in ports)
    key = ec.generate_private_key(ec.SECP256R1()).private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
    )
    (directory / "accounts.key").write_bytes(key)
    (directory / "tokens").write_text(f"{TOKEN},admin,1,system:masters\n")
    cluster = {"server": f"https://{api}", "certificate-authority": "certs/apiserver.crt"}
    config = {
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": "test",
        "clusters": [{"name": "test", "cluster": cluster}],
        "users": [{"name": "test", "user": {"token": TOKEN}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
    }
    (directory / "kubeconfig").touch(0o600)
    (directory / "kubeconfig").write_text(json.dumps(config))
    gates = f"--feature-gates={_gates_for_zones()}{os.environ.get('RAFTQ_TEST_GATES', '')}"
    with ExitStack() as stack:

        def start(command):
            words = command.split()
            log = stack.enter_context((directory / f"{words[0]}.out").open("w"))
            process = subprocess.Popen(words, cwd=directory, stdout=log, stderr=log)
            stack.enter_context(process)
            stack.callback(process.kill)

        start(f"""etcd --data-dir=etcd --unsafe-no-fsync --listen-client-urls=http://{etcd}
            --advertise-client-urls=http://{etcd} --listen-peer-urls=http://{peer}
            --initial-advertise-peer-urls=http://{peer} --initial-cluster=default=http://{peer}""")
        start(f"""kube-apiserver {gates} --etcd-servers=http://{etcd} --bind-address=127.0.0.1
            --secure-port={ports[2]} --advertise-address=127.0.0.1 --endpoint-reconciler-type=none
            --cert-dir=certs --token-auth-file=tokens --service-account-issuer=https://{api}
            --service-account-key-file=accounts.key --service-account-signing-key-file=accounts.key
            --service-cluster-ip-range=10.0.0.0/24 --disable-admission-plugins=ServiceAccount""")
        default = Namespace(directory, api, "default")
        until(lambda: not default.run("kubectl", "get", "--raw=/readyz", check=False).returncode)
        start(f"""kube-controller-manager {gates} --kubeconfig=kubeconfig --leader-elect=false
            --secure-port=0 --kube-api-qps=500 --kube-api-burst=500 --controllers={CONTROLLERS}""")

        def create(name):
            labels = {"pod-security.kubernetes.io/enforce": "restricted"}
            default.call("POST", "..", {"metadata": {"name": name, "labels": labels}})
            return Namespace(directory, api, name)

        yield create


class Namespace:
    def __init__(self, directory, api, name):
        self.name = name
        self._directory = directory
        self._api = api

    def run(self, program, *words, check=True):
        """Run helm or kubectl, which see no other cluster than this one."""
        home = self._directory
        done = subprocess.run(
            [program, f"--namespace={self.name}", *words],
            env={"PATH": os.environ["PATH"], "HOME": home, "KUBECONFIG": home / "kubeconfig"},
            capture_output=True,
            text=True,
            check=False,
        )
        assert not (check and done.returncode), done.stderr
        return done

    def helm(self, verb, values, *options, chart=CHART, check=True):
        if chart == CHART and "tls.secretName" not in values:
            values = f"allowOpen=true,{values}"
        return self.run("helm", verb, "mq", chart, f"--set={values}", *options, check=check)

    def refusal(self, values, chart=CHART):
        done = self.helm("upgrade", values, chart=chart, check=False)
        assert done.returncode
        return done.stderr

    def apply(self, values):
        """Deploy as a GitOps tool does, without `lookup`."""
        path = self._directory / f"{self.name}.yaml"
        path.write_text(self.helm("template", values).stdout)
        self.run("kubectl", "apply", f"--filename={path}")

    def call(self, method, path, body=None):
        """A request to the core API. The object that it names may be gone."""
        context = ssl.create_default_context(cafile=self._directory / "certs/apiserver.crt")
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        kind = "merge-patch+json" if method == "PATCH" else "json"
        headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": f"application/{kind}"}
        url = os.path.normpath(f"/api/v1/namespaces/{self.name}/{path}")
        connection = HTTPSConnection(self._api, context=context, timeout=WAIT_SECONDS)
        try:
            connection.request(method, url, body and json.dumps(body), headers)
            response = connection.getresponse()
            result = json.load(response)
        finally:
            connection.close()
        assert response.status in (200, 201, 202, 404, 409), result
        return result

    def all(self, kind):
        return {each["metadata"]["name"]: each for each in self.call("GET", kind)["items"]}

    def report(self, pod, *, ready, address=None):
        """Set a running pod's status, as its kubelet would."""
        condition = {"type": "Ready", "status": str(ready)}
        condition["lastTransitionTime"] = pod["metadata"]["creationTimestamp"]
        status = {"phase": "Running", "conditions": [condition]}
        if address:
            status |= {"podIP": address, "podIPs": [{"ip": address}]}
        patch = {"metadata": {"uid": pod["metadata"]["uid"]}, "status": status}
        self.call("PATCH", f"pods/{pod['metadata']['name']}/status", patch)
