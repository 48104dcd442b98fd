"""A stand-in for the scheduler and the kubelets. Each pod's command runs on a new node, without an image."""

import base64
import math
import os
import signal
import threading
import time
import traceback

from tests.schedulers.nodes import Node

CORE = "/api/v1/namespaces/default"


class Kubelet:
    """``directory`` stands for the image's working directory, and holds the volume ``/runs``."""

    def __init__(self, request, directory):
        self.nodes = {}
        self.exit_codes = {}
        self._request = request
        self._directory = directory
        self._kill_at = {}
        threading.Thread(target=self._run, daemon=True).start()

    def _run(self):
        try:
            while True:
                for pod in self._request("GET", f"{CORE}/pods")["items"]:
                    name = pod["metadata"]["name"]
                    if name not in self.nodes:
                        self._start(name, pod)
                    elif name not in self.exit_codes:
                        self._watch(name, pod)
                time.sleep(0.3)
        except Exception:
            traceback.print_exc()
            os._exit(1)

    def _start(self, name, pod):
        node = Node(len(self.nodes) + 1)
        binding = {"metadata": {"name": name}, "target": {"name": node.name}}
        self._request("POST", f"{CORE}/pods/{name}/binding", binding)
        (container,) = pod["spec"]["containers"]
        variables = {one["name"]: self._resolve(one, pod, node) for one in container["env"]}
        log = self._directory / f"{name}.out"
        node.boot(container["command"], log, env=os.environ | variables, cwd=self._directory)
        self.nodes[name] = node
        self._set_status(name, pod, "Running", {"running": {}})

    def _resolve(self, variable, pod, node):
        if "value" in variable:
            return variable["value"].replace("/runs/", f"{self._directory}/runs/")
        if reference := variable["valueFrom"].get("secretKeyRef"):
            secret = self._request("GET", f"{CORE}/secrets/{reference['name']}")
            return base64.b64decode(secret["data"][reference["key"]]).decode()
        fields = {"status.podIP": node.address}
        for kind in ("labels", "annotations"):
            fields |= {f"metadata.{kind}['{k}']": v for k, v in pod["metadata"][kind].items()}
        return fields[variable["valueFrom"]["fieldRef"]["fieldPath"]]

    def _watch(self, name, pod):
        node = self.nodes[name]
        grace_seconds = pod["metadata"].get("deletionGracePeriodSeconds")
        if (code := node.process.poll()) is not None:
            code = self.exit_codes[name] = code if code >= 0 else 128 - code
            self._set_status(
                name, pod, "Failed" if code else "Succeeded", {"terminated": {"exitCode": code}}
            )
            if grace_seconds is not None:
                self._request("DELETE", f"{CORE}/pods/{name}", {"gracePeriodSeconds": 0})
        elif grace_seconds is not None and name not in self._kill_at:
            self._kill_at[name] = time.monotonic() + grace_seconds
            node.send(signal.SIGTERM)
        elif time.monotonic() > self._kill_at.get(name, math.inf):
            node.process.kill()

    def _set_status(self, name, pod, phase, state):
        (container,) = pod["spec"]["containers"]
        status = {
            "phase": phase,
            "containerStatuses": [{"name": container["name"], "state": state}],
        }
        self._request("PATCH", f"{CORE}/pods/{name}/status", {"status": status})
