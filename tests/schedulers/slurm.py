"""``examples/slurm.sh`` on two of three nodes of Debian's Slurm, with two workers on each."""

import os
import re
import shutil
from pathlib import Path

from tests.schedulers.nodes import CACHE, EXAMPLES, Node, call, create_network, start
from tests.schedulers.training import MODES, until

PROGRAMS = CACHE / "slurm"
PACKAGES = ("slurmctld", "slurmd", "slurm-client", "slurm-wlm-basic-plugins", "munge")
JOB = "1"
# linuxproc signals every process of a step, as cgroups do. A requeued job waits for cred_expire.
CONFIG = """
ClusterName=test
SlurmctldHost=head
SlurmUser=root
AuthType=auth/munge
AuthInfo=cred_expire=20
StateSaveLocation=/run/controller
SlurmdSpoolDir=/run/spool-%n
SlurmctldPidFile=/run/slurmctld.pid
SlurmdPidFile=/run/slurmd-%n.pid
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MpiDefault=none
MailProg=/bin/true
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SlurmdParameters=config_overrides
SchedulerParameters=sched_interval=2,batch_sched_delay=0
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
SlurmdTimeout=20
MessageTimeout=5
NodeName=n[1-3] CPUs=4 RealMemory=4000
PartitionName=main Nodes=ALL Default=YES PriorityTier=1
PartitionName=urgent Nodes=ALL PriorityTier=2
"""


def download():
    """Unpack the packages and their missing dependencies. Installing them would start services."""
    if PROGRAMS.exists():
        return
    if not shutil.which("apt-get"):
        raise SystemExit("The Slurm tests need Debian's apt-get.")
    partial = PROGRAMS.with_suffix(".part")
    shutil.rmtree(partial, ignore_errors=True)
    partial.mkdir(parents=True)
    call("apt-get", "update", "-qq")
    plan = call("apt-get", "install", "--simulate", "--no-install-recommends", *PACKAGES)
    names = {*PACKAGES, *re.findall(r"^Inst (\S+)", plan, re.MULTILINE)}
    call("apt-get", "download", "-qq", *sorted(names), cwd=partial)
    for package in list(partial.glob("*.deb")):
        call("dpkg", "--extract", package, partial)
        package.unlink()
    for program in list(partial.glob("usr/sbin/*-wlm")):
        program.with_name(program.name.removesuffix("-wlm")).symlink_to(program.name)
    partial.rename(PROGRAMS)


class Cluster:
    def __init__(self, directory, mode):
        self.directory = directory = Path(directory)
        create_network()
        call("mount", "-t", "overlay", "overlay", "-o", f"lowerdir={PROGRAMS}/usr:/usr", "/usr")
        os.environ.update(SLURM_CONF="/run/slurm.conf", WORKERS="2", OMP_NUM_THREADS="1")
        Path("/run/slurm.conf").write_text(CONFIG)
        key = Path("/run/munge/key")
        key.parent.mkdir()
        key.touch(0o600)
        key.write_bytes(os.urandom(128))
        call(
            "munged",
            "--force",
            f"--key-file={key}",
            "--log-file=/run/munge/log",
            "--seed-file=/run/munge/seed",
        )
        self.nodes = {node.name: node for node in map(Node, (1, 2, 3))}
        Path("/run/controller").mkdir()
        start(["slurmctld", "-D", "-c"], directory / "slurmctld.log")
        for name, node in self.nodes.items():
            Path(f"/run/spool-{name}").mkdir()
            node.boot(["bash", "-c", f"slurmd -D -N {name} & wait"], directory / f"{name}.log")
        until(
            lambda: call("sinfo", "-h", "-p", "main", "-t", "idle", "-o", "%D") == "3", "idle nodes"
        )
        self.training = MODES[mode](directory, f"slurm-{JOB}")

    def submit(self):
        """Submit the recipe, and wait until all its workers train."""
        recipe = [EXAMPLES / "slurm.sh", "--no-report", *self.training.options, "train.py"]
        if (name := self.training.time_limit_signal) != "TERM":
            recipe.insert(0, f"--signal={name}@120")
        assert call("sbatch", "--parsable", "--time=60", *recipe, cwd=self.directory) == JOB
        self.training.until_training(4)

    def show(self, field):
        return re.search(rf"\b{field}=(\S+)", call("scontrol", "show", "job", JOB))[1]

    def crash(self, index):
        self.nodes[
            call("scontrol", "show", "hostnames", self.show("NodeList")).split()[index]
        ].crash()

    def check_end(self, expected):
        """Wait until the job no longer runs, and compare its state."""
        active = ("RUNNING", "SIGNALING", "COMPLETING")
        until(lambda: self.show("JobState") not in active, "the job's end")
        assert (state := self.show("JobState")) == expected, state

    def finish(self, *, restarts):
        self.training.finish()
        self.check_end("COMPLETED")
        assert self.show("Restarts") == str(restarts)
        self.training.check_result()

    def resume_without_loss(self):
        step = self.training.check_graceful_stop()
        self.training.until_training(4)
        self.training.check_resumed_from(step)
        self.finish(restarts=1)


def scancel(cluster):
    cluster.submit()
    call("scancel", JOB)
    cluster.check_end("CANCELLED")
    cluster.training.check_graceful_stop()


def time_limit(cluster):
    cluster.submit()
    # Slurm's next check then finds the job within two minutes of its limit.
    minutes = int(cluster.show("RunTime").split(":")[1]) + 2
    call("scontrol", "update", f"JobId={JOB}", f"TimeLimit={minutes}")
    cluster.check_end("PENDING")
    call("scontrol", "update", f"JobId={JOB}", "TimeLimit=60")
    cluster.resume_without_loss()


def preemption(cluster):
    cluster.submit()
    call(
        "sbatch",
        "--partition=urgent",
        "--nodes=3",
        "--exclusive",
        "--wrap=true",
        cwd=cluster.directory,
    )
    cluster.check_end("PENDING")
    cluster.resume_without_loss()


def lost_node(cluster):
    cluster.submit()
    cluster.crash(1)
    cluster.training.until_training(2)
    until(lambda: call("sinfo", "-h", "-t", "down", "-o", "%N"), "Slurm noticing the loss")
    cluster.training.until_training(2)
    cluster.finish(restarts=0)
    cluster.training.check_recovery()


def lost_first_node(cluster):
    """The other node takes over, and requeues the job once Slurm has noticed the loss."""
    cluster.submit()
    cluster.crash(0)
    cluster.training.until_training(2)
    cluster.check_end("PENDING")
    cluster.resume_without_loss()


SCENARIOS = (scancel, time_limit, preemption, lost_node, lost_first_node)
