"""``shoal run`` across three network namespaces. Each weight counts how often its sample was trained."""

import contextlib
import json
import os
import re
import shutil
import subprocess

import pytest

from tests.launcher.supervised import Run, until
from tests.prerequisites import report_missing

pytestmark = [pytest.mark.processes, pytest.mark.timeout(300)]

SAMPLES, EPOCHS = 64, 100
TRAIN = f"""
import json, os, time
from pathlib import Path
import torch
from torch import nn
import shoal

here, name = Path(__file__).parent, os.environ["SHOAL_WORKER"]

class Counter(nn.Module):
    def __init__(self):
        super().__init__()
        # All workers except w0 start with wrong weights, so they must receive the state.
        self.weight = nn.Parameter(torch.full(({SAMPLES},), 1000.0 * (name != "w0"), dtype=torch.float64))

    def forward(self, numbers):
        return -self.weight[numbers].sum()

def first_of_step(batch):
    order = shoal.data.Order(n={SAMPLES}, seed=0, epoch=fleet.epoch)
    at = fleet.samples_seen % {SAMPLES}
    return float(int(batch[0]) == int(order.take(at, at + 1)[0]))

model = Counter()
fleet = shoal.init(model, torch.optim.SGD(model.parameters(), lr=1.0), seed=0, scaling=shoal.scaling.Unscaled())
for epoch in fleet.epochs({EPOCHS}):
    for batch in fleet.batches(torch.arange({SAMPLES}), local_batch=4):
        fleet.backward(model(batch), reduction="sum", weight=first_of_step(batch))
        time.sleep(0.0 if (here / "finish").exists() else 0.2)
        fleet.step()
fleet.save(here / "model.safetensors")
(here / f"end-{{name}}").write_text(json.dumps(model.weight.tolist()))
"""
CONTROL = "7000"


def ip(*arguments):
    done = subprocess.run(["ip", *arguments], capture_output=True, text=True)
    if done.returncode:
        raise OSError(f"ip {' '.join(arguments)}: {done.stderr.strip()}")


class Host:
    """One host and its link to the switch."""

    def __init__(self, number, switch):
        self.name, self.address = f"{switch}-{number}", f"198.18.0.{number}"
        self._switch, self._port = switch, f"port{number}"
        ip("netns", "add", self.name)
        ends = ("type", "veth", "peer", "name", "eth0", "netns", self.name)
        ip("-n", switch, "link", "add", self._port, *ends)
        ip("-n", switch, "link", "set", self._port, "master", "switch", "up")
        ip("-n", self.name, "address", "add", f"{self.address}/24", "dev", "eth0")
        for device in ("lo", "eth0"):
            ip("-n", self.name, "link", "set", device, "up")
        private = 'mount -t tmpfs none /dev/shm && exec "$@"'
        self.place = ("ip", "netns", "exec", self.name, "sh", "-c", private, "sh")

    def cable(self, state):
        ip("-n", self._switch, "link", "set", self._port, state)

    def firewall(self, what, address):
        """Add or delete a rule that blocks all ports of an address except the supervisor's."""
        ports = ("ipproto", "tcp", "dport", "7002-65534")
        ip("-n", self.name, "rule", what, "pref", "5", *ports, "to", address, "blackhole")


@contextlib.contextmanager
def connected_hosts(switch):
    try:
        ip("netns", "add", switch)
        ip("-n", switch, "link", "add", "switch", "type", "bridge")
        ip("-n", switch, "link", "set", "switch", "up")
        yield [Host(number, switch) for number in (1, 2, 3)]
    finally:
        for name in (switch, *(f"{switch}-{number}" for number in (1, 2, 3))):
            subprocess.run(["ip", "netns", "delete", name], capture_output=True)


@pytest.fixture
def hosts():
    if shutil.which("ip") is None:
        report_missing("iproute2 is not installed, and makes the hosts")
    try:
        with connected_hosts(f"shoal{os.getpid()}") as found:
            yield found
    except OSError as error:
        report_missing(f"no network namespaces can be made here: {error}")


@pytest.fixture
def run(hosts, tmp_path):
    runs = []

    def start(host, *options, **more):
        place = {"run_dir": tmp_path / f"run-{len(runs)}", "place": host.place}
        runs.append(Run(tmp_path, TRAIN, *options, **place, **more))
        return runs[-1]

    yield start
    for one in reversed(runs):
        one.close()


@pytest.mark.release_check
def test_training_survives_firewalls_and_partitions(hosts, run, tmp_path):
    first, second, third = hosts
    ports = ("--port", CONTROL)
    one = run(first, "--bind", first.address, *ports, "--checkpoint-every", "1")
    control = until((one.run_dir / "control.json").exists, "the endpoint") and json.loads(
        (one.run_dir / "control.json").read_text()
    )

    def join(host):
        secret = {"SHOAL_TOKEN": control["token"]}
        return run(host, "--join", f"{first.address}:{CONTROL}", environment=secret)

    def until_workers(count):
        def now():
            changes = [row for row in one.events() if "workers_after" in row]
            return changes and changes[-1]["workers_after"] == count

        until(now, f"{count} workers; {one.events()} {one.err}", 120.0)

    # Of two workers that cannot connect, the newer one is evicted.
    one.until_events("describe", 1)
    # A worker behind a firewall gets an error and does not block the others.
    third.firewall("add", first.address)
    shut_out = join(third)
    assert shut_out.wait(120.0) == 2
    assert re.search("x1 cannot reach w0 at 198.18.0.1.*firewalls", shut_out.out), shut_out.out
    third.firewall("del", first.address)
    near, remote = join(second), join(third)
    until_workers(3)
    # A partition closes no connections. The others continue, and the cut-off worker rejoins.
    third.cable("down")
    until_workers(2)
    third.cable("up")
    until_workers(3)
    one.finish()
    assert [each.wait(120.0) for each in (one, near, remote)] == [0, 0, 0], one.out + one.err
    for name in ("w0", "x2", "x3"):
        assert json.loads((tmp_path / f"end-{name}").read_text()) == [float(EPOCHS)] * SAMPLES
    summary = json.loads((one.run_dir / "summary.json").read_text())
    assert summary["samples_used"] == summary["samples_expected"] == EPOCHS * SAMPLES
    assert (summary["samples_repeated"], summary["samples_missed"]) == (0, 0)
    assert summary["restarts_of_survivors"] == 0
    # Everything needed to resume is on the supervisor's host.
    assert (one.run_dir / "checkpoints").exists() and (one.run_dir / "model.safetensors").exists()
    assert not (near.run_dir / "checkpoints").exists()
