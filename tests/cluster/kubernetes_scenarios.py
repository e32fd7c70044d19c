"""`kubernetes_scenarios.py NAME DIRECTORY`: runs one scenario of the chart with real nodes.

The image `raftq:v0` is the tree in DIRECTORY/release, and `raftq:v1` to `raftq:v9` are this tree.
"""

import sys
import time
from contextlib import contextmanager
from pathlib import Path

from container_engine import PASSWORD_FILE, Engine
from container_scenarios import connect, fill, receive, sending
from kubernetes_kubelet import Kubelet
from kubernetes_plane import CHART, control_plane, image_of, is_ready, until

SECURED = "auth.secretName=admin,tls.secretName=tls"
NODES = ("mq-0", "mq-1", "mq-2")


class Scene:
    def __init__(self, shop, engine):
        self.shop = shop
        self.engine = engine
        self.release = engine.directory / "release"
        images = {f"raftq:v{tag}": {} for tag in range(1, 10)}
        images["raftq:v0"] = {"PYTHONPATH": str(self.release)}
        self.kubelet = Kubelet(shop, engine, images)

    def deploy(self, verb, tag, values="", count=3, chart=CHART):
        self.shop.helm(verb, f"image.tag=v{tag},{values}", chart=chart)
        self.rolled_out(tag, count)

    def rolled_out(self, tag, count=3):
        def is_done():
            pods = self.shop.all("pods").values()
            return len(pods) == count and all(
                image_of(pod) == f"raftq:v{tag}" and is_ready(pod) and "deletionTimestamp" not in pod["metadata"]
                for pod in pods
            )

        until(is_done)

    def crash(self, name):
        self.kubelet.down.add(name)
        until(lambda: not is_ready(self.shop.all("pods")[name]))

    def held_back(self, name):
        """Check that a deleted pod goes on serving. A hook that does not wait takes about 4 s."""
        until(lambda: self.kubelet.running[name].hook)
        stops = list(self.kubelet.stops)
        time.sleep(10)
        assert self.kubelet.stops == stops

    def lose_volume(self, name):
        old = self.shop.all("pods")[name]["metadata"]["uid"]
        self.shop.run("kubectl", "delete", "pvc", f"data-{name}", "--wait=false")
        self.shop.run("kubectl", "delete", "pod", name)
        until(lambda: (new := self.kubelet.running.get(name)) and new.pod["metadata"]["uid"] != old)

    @contextmanager
    def load(self):
        """No send fails, none is lost, and no node is stopped while another is out."""
        with sending(self.engine, sent := fill(self.engine)):
            yield
        assert [stop for stop in self.kubelet.stops if stop[1]] == [], self.kubelet.stops
        receive(self.engine, sent)


def a_pod_is_down_without_lookup(scene):
    scene.shop.apply("image.tag=v1")
    scene.rolled_out(1)
    with scene.load():
        scene.crash("mq-0")
        scene.shop.apply("image.tag=v2")
        scene.held_back("mq-2")
        scene.kubelet.down.clear()
        until(lambda: scene.kubelet.stops)


def a_pod_is_down_after_a_change_of_the_password(scene):
    scene.deploy("install", 1, SECURED)
    with connect(scene.engine) as client:
        client.set_password("admin", "a newer password")
    PASSWORD_FILE.write_text("a newer password")  # The kubelet updates a Secret's files, but no variable.
    scene.crash("mq-0")
    scene.shop.run("kubectl", "delete", "pod", "mq-2", "--wait=false")
    scene.held_back("mq-2")
    scene.kubelet.down.clear()
    until(lambda: scene.kubelet.stops)


def upgrade_from_the_last_release_and_roll_back(scene):
    scene.deploy("install", 0, SECURED, chart=scene.release / "deploy/helm/raftq")
    with scene.load():
        scene.deploy("upgrade", 1, SECURED)
        scene.deploy("upgrade", 2, SECURED)
        scene.shop.run("helm", "rollback", "mq")
        scene.rolled_out(1)


def upgrade_with_each_pod_down(scene):
    scene.deploy("install", 1, SECURED)
    with scene.load():
        for tag, name in enumerate(NODES, 2):
            scene.crash(name)
            if name == NODES[-1]:
                scene.shop.helm("upgrade", f"image.tag=v{tag},{SECURED}")
            else:
                assert f"Not ready: {name}." in scene.shop.refusal(f"image.tag=v{tag},{SECURED}")
            scene.kubelet.down.clear()
            until(lambda: len(pods := scene.shop.all("pods")) == 3 and all(map(is_ready, pods.values())))
            scene.deploy("upgrade", tag, SECURED)


def a_pod_goes_down_in_a_rollout_that_is_then_rolled_back(scene):
    scene.deploy("install", 1)
    with scene.load():
        scene.shop.helm("upgrade", "image.tag=v2")
        until(lambda: scene.kubelet.stops)
        until(lambda: "mq-2" not in scene.kubelet.running)
        scene.crash("mq-0")
        scene.held_back("mq-1")
        scene.shop.run("helm", "rollback", "mq")
        scene.held_back("mq-2")
        scene.kubelet.down.clear()
        scene.rolled_out(1)


def scale_up_and_down(scene):
    scene.deploy("install", 1)
    with scene.load():
        scene.deploy("upgrade", 2, "replicas=5", 5)
        assert "still a member" in scene.shop.refusal("image.tag=v2")
        with connect(scene.engine) as client:
            client.cluster.rebalance()
            client.cluster.wait()
            for name in ("mq-4", "mq-3"):
                client.cluster.remove(name)
                until(lambda name=name: not is_ready(scene.shop.all("pods")[name]))
        scene.shop.helm("upgrade", "image.tag=v3")
        scene.rolled_out(3)
        scene.kubelet.stops[:] = [(name, out & set(NODES)) for name, out in scene.kubelet.stops if name in NODES]
        for name in NODES:
            scene.lose_volume(name)
            scene.rolled_out(3)


def fewer_replicas_and_a_lost_volume(scene):
    scene.deploy("install", 1)
    sent = fill(scene.engine)
    scene.deploy("upgrade", 1, "replicas=0", 0)
    scene.shop.run("kubectl", "delete", "pvc", "data-mq-0")
    scene.shop.helm("upgrade", "image.tag=v1,replicas=1")
    until(lambda: "mq-0" in scene.kubelet.running)
    scene.engine.wait("mq-0", saying="not connected: mq-1, mq-2")
    scene.deploy("upgrade", 1)
    receive(scene.engine, sent)


def correct_an_install_and_uninstall_with_a_pod_down(scene):
    scene.shop.helm("install", "image.tag=wrong")
    until(lambda: len(scene.shop.all("pods")) == 3)
    scene.shop.helm("upgrade", "image.tag=v1")
    scene.shop.run("kubectl", "delete", "pod", "--selector=app.kubernetes.io/instance=mq")
    scene.rolled_out(1)
    scene.crash("mq-0")
    scene.shop.run("helm", "uninstall", "mq")
    until(lambda: not scene.shop.all("pods"))


def delete_the_namespace_with_a_pod_down(scene):
    scene.deploy("install", 1)
    scene.crash("mq-0")
    scene.shop.run("kubectl", "delete", "namespace", "shop", "--wait=false")
    until(lambda: scene.kubelet.stops)
    until(lambda: not scene.shop.all("pods"))


def scale_to_zero_with_a_pod_down(scene):
    scene.deploy("install", 1, "replicas=5", 5)
    scene.crash("mq-3")
    scene.shop.run("kubectl", "scale", "statefulset", "mq", "--replicas=0")
    until(lambda: len(scene.kubelet.stops) > 1)
    until(lambda: not scene.shop.all("pods"))


def two_pods_are_deleted_together(scene):
    scene.deploy("install", 1)
    with scene.load():
        scene.shop.run("kubectl", "delete", "pod", "mq-1", "mq-2", "--wait=false")
        until(lambda: len(scene.kubelet.stops) == 2)
        scene.rolled_out(1)


def ipv6_only(scene):
    scene.deploy(
        "install", 1, f"{SECURED},gateway.enabled=true,gateway.replicas=1,gateway.tlsSecretName=gateway-tls", 4
    )
    with scene.load():
        scene.lose_volume("mq-1")
        scene.rolled_out(1, 4)


if __name__ == "__main__":
    directory = Path(sys.argv[2])
    engine = Engine(directory, ipv6=sys.argv[1] == "ipv6_only")
    with control_plane(directory, (2379, 2380, 6443)) as create_namespace:
        scene = Scene(create_namespace("shop"), engine)
        with scene.kubelet.working():
            globals()[sys.argv[1]](scene)
