"""``examples/kubernetes.yaml`` under the real API server and Job controller, on two pods of two workers."""

import contextlib
import http.client
import json
import secrets
import shlex
import shutil
import ssl
from pathlib import Path

import yaml

from tests.schedulers.kubelet import CORE, Kubelet
from tests.schedulers.nodes import CACHE, EXAMPLES, HEAD_ADDRESS, call, create_network, start
from tests.schedulers.training import MODES, until

PROGRAMS = CACHE / "kubernetes" / "bin"
JOBS = "/apis/batch/v1/namespaces/default/jobs"
SERVER = f"{HEAD_ADDRESS}:6443"
CERTIFICATE = "/run/server.crt"
KEY = "/run/server.key"


def download():
    if (PROGRAMS / "kube-apiserver").exists():
        return
    if not shutil.which("micromamba"):
        raise SystemExit("The Kubernetes tests get their programs with micromamba. Install it.")
    packages = ("kubernetes-server=1.34", "etcd")
    call("micromamba", "create", "-q", "-y", "-p", PROGRAMS.parent, "-c", "conda-forge", *packages)


class Cluster:
    def __init__(self, directory, mode):
        self.directory = Path(directory)
        self._token = secrets.token_hex(16)
        create_network()
        call("openssl", "genrsa", "-out", KEY, "2048")
        names = ("-subj", "/CN=head", "-addext", f"subjectAltName=IP:{HEAD_ADDRESS}")
        call("openssl", "req", "-x509", "-key", KEY, "-out", CERTIFICATE, *names)
        self._tls = ssl.create_default_context(cafile=CERTIFICATE)
        self._start_server()
        self._start_controller()
        self.training = MODES[mode](self.directory, "train-1")
        self.kubelet = Kubelet(self.request, self.directory)

    def _start(self, program, *options):
        start([PROGRAMS / program, *options], self.directory / f"{program}.log", env={})

    def _start_server(self):
        Path("/run/tokens").write_text(f"{self._token},test,test,system:masters\n")
        self._start("etcd", "--data-dir=/run/etcd")
        self._start(
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            f"--bind-address={HEAD_ADDRESS}",
            f"--tls-cert-file={CERTIFICATE}",
            f"--tls-private-key-file={KEY}",
            "--token-auth-file=/run/tokens",
            f"--service-account-issuer=https://{SERVER}",
            f"--service-account-key-file={KEY}",
            f"--service-account-signing-key-file={KEY}",
            "--service-cluster-ip-range=198.19.0.0/24",
            "--disable-admission-plugins=ServiceAccount",
        )

        def is_serving():
            with contextlib.suppress(OSError):
                return self.request("GET", CORE)

        until(is_serving, "the API server")

    def _start_controller(self):
        cluster = {"server": f"https://{SERVER}", "certificate-authority": CERTIFICATE}
        config = {
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": self._token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        Path("/run/kubeconfig").write_text(json.dumps(config))
        options = ("--controllers=job", "--leader-elect=false", "--secure-port=0")
        self._start("kube-controller-manager", "--kubeconfig=/run/kubeconfig", *options)

    def request(self, method, path, body=None):
        kind = "merge-patch+json" if method == "PATCH" else "json"
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": f"application/{kind}"}
        with contextlib.closing(
            http.client.HTTPSConnection(SERVER, context=self._tls, timeout=60)
        ) as connection:
            connection.request(method, path, body and json.dumps(body), headers)
            reply = connection.getresponse()
            if reply.status >= 300:
                raise OSError(f"{method} {path}: {reply.read().decode()}")
            return json.load(reply)

    def submit(self):
        """Create the Job, wait until all workers train, and return the name of the supervisor's pod."""
        secret = {"metadata": {"name": "shoal"}, "stringData": {"token": secrets.token_hex(16)}}
        self.request("POST", f"{CORE}/secrets", secret)
        text = (EXAMPLES / "kubernetes.yaml").read_text()
        self.request("POST", f"{JOBS}?dryRun=All&fieldValidation=Strict", yaml.safe_load(text))
        if options := self.training.options:
            text = text.replace('--scaling "auto:$REFERENCE_BATCH"', shlex.join(options))
        job = yaml.safe_load(text.replace("4 --workers 4", "2 --workers 2 --no-report"))
        job["spec"] |= {"completions": 2, "parallelism": 2}
        self.request("POST", JOBS, job)
        self.training.until_training(4)
        return min(self.kubelet.nodes)

    def finish(self, *, failures):
        def read_final_status():
            status = self.request("GET", f"{JOBS}/shoal")["status"]
            conditions = {condition["type"] for condition in status.get("conditions", ())}
            assert "Failed" not in conditions, status
            return status if "Complete" in conditions else None

        self.training.finish()
        status = until(read_final_status, "the Job's end")
        assert status.get("failed", 0) == failures, status
        self.training.check_result()


def check_replacement(cluster, *, failures):
    cluster.training.until_training(2)
    cluster.training.until_training(4)
    cluster.finish(failures=failures)
    assert len(cluster.training.events("takeover")) == 1
    cluster.training.check_recovery()


def eviction(cluster):
    pod = cluster.submit()
    body = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
    cluster.request("POST", f"{CORE}/pods/{pod}/eviction", body)
    check_replacement(cluster, failures=0)
    assert cluster.kubelet.exit_codes[pod] == 75


def lost_pod(cluster):
    pod = cluster.submit()
    cluster.kubelet.nodes[pod].crash()
    check_replacement(cluster, failures=1)


def suspension(cluster):
    """A queue preempts a Job in this way. All pods get SIGTERM at once."""
    cluster.submit()
    cluster.request("PATCH", f"{JOBS}/shoal", {"spec": {"suspend": True}})
    until(lambda: len(cluster.kubelet.exit_codes) == 2, "the pods' exits")
    assert set(cluster.kubelet.exit_codes.values()) == {75}
    step = cluster.training.check_graceful_stop()
    cluster.request("PATCH", f"{JOBS}/shoal", {"spec": {"suspend": False}})
    cluster.training.until_training(4)
    cluster.training.check_resumed_from(step)
    cluster.finish(failures=0)


SCENARIOS = (eviction, lost_pod, suspension)
