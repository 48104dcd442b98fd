"""Machines on a private network. Use this only inside the namespaces that ``__main__`` creates."""

import os
import socket
import subprocess
from pathlib import Path

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "shoal-ci"
EXAMPLES = Path(__file__).resolve().parents[2] / "examples"
HEAD_ADDRESS = "198.18.0.100"


def call(*words, **options):
    return subprocess.check_output(list(map(str, words)), text=True, **options).strip()


def start(command, log, **options):
    """Start a process that ends with the namespaces at the latest."""
    with log.open("a") as file:
        return subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=file, stderr=file, **options
        )


def create_network():
    assert os.getppid() == 1, "This would change the real machine. Use python -m tests.schedulers."
    call("mount", "-t", "tmpfs", "none", "/run")
    socket.sethostname("head")
    Path("/run/hosts").write_text(f"127.0.0.1 localhost\n{HEAD_ADDRESS} head\n")
    call("mount", "--bind", "/run/hosts", "/etc/hosts")
    call("ip", "link", "set", "lo", "up")
    # Without an address of its own, a bridge changes it as ports come and go.
    call("ip", "link", "add", "lan", "address", "02:00:00:00:00:01", "up", "type", "bridge")
    call("ip", "address", "add", f"{HEAD_ADDRESS}/24", "dev", "lan")


class Node:
    """Has its own address, host name, processes and shared memory."""

    def __init__(self, number):
        self.name = name = f"n{number}"
        self.address = f"198.18.0.{number}"
        self.process = None
        call("ip", "netns", "add", name)
        call("ip", "link", "add", name, "type", "veth", "peer", "name", "eth0", "netns", name)
        call("ip", "link", "set", name, "master", "lan", "up")
        call("ip", "-n", name, "address", "add", f"{self.address}/24", "dev", "eth0")
        for device in ("lo", "eth0"):
            call("ip", "-n", name, "link", "set", device, "up")
        with open("/run/hosts", "a") as hosts:
            hosts.write(f"{self.address} {name}\n")

    def boot(self, command, log, **options):
        """Run a command as the node's process 1."""
        enter = ["nsenter", f"--net=/run/netns/{self.name}"]
        enter += ["unshare", "--uts", "--pid", "--kill-child", "--mount-proc", "sh", "-c"]
        enter += [f'hostname {self.name} && mount -t tmpfs none /dev/shm && exec "$@"', "sh"]
        self.process = start([*enter, *command], log, **options)

    def send(self, signum):
        """Signal the node's process 1."""
        pid = self.process.pid
        for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
            os.kill(int(child), signum)

    def crash(self):
        """Vanish without closing any connection."""
        call("ip", "link", "set", self.name, "down")
        self.process.kill()
