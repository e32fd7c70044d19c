"""A stand-in for the scheduler, the kubelet and cluster DNS, which runs pods on an `Engine`."""

import os
import signal
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass

from container_engine import container_spec
from kubernetes_plane import image_of


@dataclass
class Running:
    pod: dict
    is_ready: bool | None = None
    failing_since: float | None = None
    hook: subprocess.Popen | None = None
    is_signalled: bool = False

    def readiness_after(self, passes):
        """A ready pod stays so until `failureThreshold` probes would have failed, as during an election."""
        if passes:
            self.failing_since = None
            return True
        self.failing_since = self.failing_since or time.monotonic()
        probe = self.pod["spec"]["containers"][0]["readinessProbe"]
        tolerated = (probe["failureThreshold"] - 1) * probe["periodSeconds"]
        return bool(self.is_ready) and time.monotonic() - self.failing_since < tolerated


class Kubelet:
    """`images` has the variables of each image that exists. Pods named in `down` crash."""

    def __init__(self, namespace, engine, images):
        self.down = set()
        self.running = {}
        self.stops = []
        """Each pod that got SIGTERM, with the others that did not serve at that moment."""
        self._namespace = namespace
        self._engine = engine
        self._images = images
        self._claims = {}

    @contextmanager
    def working(self):
        def run():
            while not done.wait(0.2):
                pods = self._namespace.all("pods")
                for name, pod in pods.items():
                    self._sync(name, pod, pods)
                named = pods if self._namespace.all("services") else ()
                self._engine.withdraw(*self._engine.specs.keys() - named)

        done = threading.Event()
        with ThreadPoolExecutor() as pool:
            work = pool.submit(run)
            try:
                yield
            finally:
                done.set()
                work.result()

    def _sync(self, name, pod, pods):
        is_deleted = "deletionTimestamp" in pod["metadata"]
        if name in self.running and (name in self.down or self._engine.processes[name].poll() is not None):
            self._end(name)
        elif name in self.running:
            if is_deleted:
                self._terminate(name, pods)
            self._probe(name)
        elif is_deleted:
            options = {"gracePeriodSeconds": 0, "preconditions": {"uid": pod["metadata"]["uid"]}}
            self._namespace.call("DELETE", f"pods/{name}", options)
        elif name not in self.down and image_of(pod) in self._images and self._mount(name, pod):
            self._start(name, pod)

    def _mount(self, name, pod):
        """Whether the pod's claim exists. A new claim is an empty volume."""
        for volume in pod["spec"]["volumes"]:
            if wanted := volume.get("persistentVolumeClaim"):
                claim = self._namespace.all("persistentvolumeclaims").get(wanted["claimName"])
                if claim is None or "deletionTimestamp" in claim["metadata"]:
                    return False
                if self._claims.get(name, claim["metadata"]["uid"]) != claim["metadata"]["uid"]:
                    self._engine.lose_volume(name)
                self._claims[name] = claim["metadata"]["uid"]
        return True

    def _start(self, name, pod):
        if "nodeName" not in pod["spec"]:
            binding = {"metadata": {"name": name}, "target": {"name": "host"}}
            self._namespace.call("POST", f"pods/{name}/binding", binding)
            return
        host = f"{name}.{pod['spec'].get('subdomain')}.{self._namespace.name}.svc.cluster.local"
        spec = container_spec(pod["spec"], name, host, pod["metadata"]["labels"])
        spec["env"] |= self._images[image_of(pod)]
        self._engine.specs[name] = spec
        self._engine.start(name)
        self.running[name] = Running(pod)

    def _probe(self, name):
        running = self.running[name]
        with suppress(ProcessLookupError):
            is_ready = running.readiness_after(self._engine.probe(name)[0])
            if is_ready != running.is_ready:
                address = self._engine.addresses[name]
                self._namespace.report(running.pod, ready=is_ready, address=address)
                running.is_ready = is_ready

    def _terminate(self, name, pods):
        running = self.running[name]
        hook = running.pod["spec"]["containers"][0].get("lifecycle", {}).get("preStop")
        if hook and running.hook is None:
            running.hook = self._engine.execute(name, hook["exec"]["command"])
        if running.is_signalled or (hook and running.hook.poll() is None):
            return
        serving = {key for key, each in self.running.items() if each.is_ready and not each.is_signalled}
        self.stops.append((name, set(pods) - serving - {name}))
        running.is_signalled = True
        os.killpg(self._engine.processes[name].pid, signal.SIGTERM)

    def _end(self, name):
        running = self.running.pop(name)
        for process in filter(None, (running.hook, self._engine.processes.pop(name))):
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()
        self._namespace.report(running.pod, ready=False)
