"""A run in restart mode without processes: the real coordinator and routes, with fake workers and time."""

import dataclasses
import itertools
import os
import signal
from types import SimpleNamespace

from shoal._support.trainer_progress import TrainerProgress
from shoal.distributed.control.client import versions
from shoal.distributed.control.overrides import RunOverrides
from shoal.launcher.config import LaunchConfig
from shoal.launcher.membership.mode import Attempt, Mode
from shoal.launcher.membership.registry import WorkerRegistry
from shoal.launcher.membership.run_start import RunStart
from shoal.launcher.supervisor.restarts import RestartCoordinator
from shoal.launcher.supervisor.server import ControlHandlers


class FakeRun:
    """Workers start and obey SIGTERM at once. The test plays the script.

    Attributes:
        starts: The size and the added arguments of each attempt.
        stop: The exit code and message, once the run has failed.
        on_sigterm: What the script does then.
        deaf: The workers that ignore SIGTERM.
        silent: The machines that send no heartbeats.
        reasons: The logged reason of each worker's exit.
        variables: What each rank has been given.
    """

    def __init__(self, directory, workers, global_batch=None, **options):
        self.directory = directory
        self.now = 1000.0
        self.events = []
        self.starts = []
        self.stop = None
        self.on_sigterm = lambda: None
        self.deaf = set()
        self.silent = set()
        self.reasons = {}
        self.console = SimpleNamespace(
            finish=lambda name, is_ending: None, has_shown=lambda text: False, debugged={}
        )
        self._killed = set()
        self._restarting = {}
        self._begun = None
        self.variables = {}
        (directory / "train.py").touch()
        defaults = {"resume_arguments": "{step}", "resume_pattern": f"{directory}/step_*"}
        defaults["overrides"] = RunOverrides(global_batch=global_batch)
        self.config = LaunchConfig(
            train_script=directory / "train.py",
            run_dir=directory,
            start=workers,
            started_at=0.0,
            **defaults | options,
        ).check_batch_split()
        self.registry = WorkerRegistry(
            start=workers,
            minimum=self.config.minimum,
            maximum=self.config.maximum,
            replica_size=self.config.replica_size,
            clock=lambda: self.now,
        )
        self.routes = ControlHandlers(self.registry, dict, dict)
        self.modes = self.routes.modes
        self.modes.restarts_trainer = self.config.restarts_trainer
        events = self.config.read_earlier_events()
        self.routes.setup.start = RunStart(self.registry, self.config.overrides, events)
        self.modes.begin(Mode.RESTART, Attempt(is_open=False))
        outputs = SimpleNamespace(
            record=lambda kind, **fields: self.events.append({"kind": kind, **fields}),
            note=lambda text: self.events.append({"kind": "note", "text": text}),
            print=lambda text: self.events.append({"kind": "print", "text": text}),
            log_path=lambda name: directory / f"{name}.log",
            console=self.console,
        )
        exits = SimpleNamespace(
            fail=self._fail,
            log_exit=lambda member, reason: self.reasons.update({member.name: reason}),
        )
        processes = SimpleNamespace(kill=self._killed.add)
        self.restarts = RestartCoordinator(
            self.config, self.registry, self.modes, outputs, exits, processes, lambda: self.now
        )
        self.restarts.announce_mode()
        self.settle()

    @property
    def out(self):
        return "\n".join(event["text"] for event in self.events if "text" in event)

    @property
    def sizes(self):
        return [size for size, _ in self.starts]

    @property
    def hosts(self):
        """The machine of each worker, whether it has a rank or not."""
        return sorted(member.host for member in self.registry.active())

    def settle(self, seconds=4):
        """Let the supervisor and the machines act for a while, without a step."""
        for _ in range(2 * seconds):
            self._tick(0.5)

    def train(self, steps, seconds=1.0, **traits):
        """Take steps of this length, or fewer if the attempt is ended."""
        attempt = self.modes.attempt
        for _ in range(steps):
            self.now += seconds
            name = self.modes.list_ranks()[0].name
            self.modes.on_script_progress(name, attempt.steps + 1, 0, [self.now], **traits)
            self._tick(0.0)
            if not attempt.is_open:
                break
        self.settle(2)

    def save(self, step, create=lambda path: path.touch()):
        path = self.directory / f"step_{step}"
        create(path)
        self.now += 0.1
        os.utime(path, (self.now, self.now))

    def resize(self, workers, **options):
        """Return the notes of the answer."""
        reply = self.routes.on_resize(workers, **options)
        self.settle()
        return " ".join(reply["notes"])

    def join(self, host, workers):
        self.routes.on_join(workers, host, versions())
        self.settle()

    def leave(self, host):
        for member in self.registry.active():
            if member.host == host:
                self.routes.on_leave(member.name)
        self.settle()

    def lose(self, host):
        for member in self.registry.alive():
            if member.host == host:
                self.registry.record_exit(member.name, -signal.SIGKILL)
        self.settle()

    def end(self, code):
        """Let all ranks exit by themselves."""
        for member in self.modes.list_ranks():
            self._exit(member, code)
        self.settle()

    def exit(self, **codes):
        """Let these workers exit in this order, and the supervisor look once."""
        for name, code in codes.items():
            self._exit(self.registry.get(name), code)
        self._tick(0.0)

    def list_events(self, kind):
        return [event for event in self.events if event["kind"] == kind]

    def _fail(self, code, message):
        self.stop = code, message
        self.registry.stop()

    def _exit(self, member, code):
        if not member.host:
            self.restarts.on_exit(self.registry.record_exit(member.name, code))
        elif self.routes.on_exited(member.name, code)["restart"]:
            self._restarting[member.host] = self._restarting.get(member.host, 0) + 1

    def _obey(self, member):
        self.on_sigterm()
        self._exit(member, -signal.SIGTERM)

    def _tick(self, seconds):
        self.now += seconds
        registry = self.registry
        registry.routes.on_heartbeat(
            {m.name: True for m in registry.alive() if m.host and m.host not in self.silent}
        )
        for member in registry.alive():
            if member.host in self.silent:
                continue
            if member.name in self._killed:
                self._exit(member, -signal.SIGKILL)
            elif member.leave_requested_at is not None and member.name not in self.deaf:
                self._obey(member)
        for member in registry.pop_remote_exits():
            self.restarts.on_exit(member)
        self.restarts.announce_mode()
        self.restarts.update(self.now)
        if registry.state.is_ending:
            return
        for host in self._restarting.keys() - {member.host for member in registry.alive()}:
            self.routes.on_join(self._restarting.pop(host), host, versions())
        while (
            self.restarts.allows_starts(self.now)
            and self.hosts.count("") < registry.size.expected_local
        ):
            registry.add()
        self.restarts.begin_if_ready(self.now)
        attempt = self.modes.attempt
        if attempt.is_open and attempt is not self._begun:
            self._begun = attempt
            self.starts.append((attempt.size, " ".join(attempt.arguments)))
        for member in registry.active():
            if reply := self.modes.on_variables(member.name, "127.0.0.1", 1):
                self.variables[member.name] = reply["variables"]


class FakeTrainerRun(FakeRun):
    """The same under ``--adapt transformers``. A rank that is told to end saves its step and exits with 75.

    Attributes:
        traits: What the ranks report about their trainer.
        saved_step: That of the newest checkpoint.
        signals: What each rank was ended with.
    """

    def __init__(self, directory, workers, world_size=None, **options):
        self.traits = {"batches": 4, "local_batch": 8, "total_steps": 1000}
        self.saved_step = 0
        self.signals = {}
        self._numbers = itertools.count()
        overrides = RunOverrides(adapt="transformers", world_size=world_size)
        options |= {"resume_arguments": None, "resume_pattern": None, "overrides": overrides}
        super().__init__(directory, workers, **options)

    @property
    def ranks(self):
        return [member.name for member in self.modes.list_ranks()]

    def report(self, *names, writes=0, **fields):
        """Change what these ranks report, or else all."""
        first = TrainerProgress(step=self.saved_step, resumed_step=self.saved_step, **self.traits)
        for name in names or self.ranks:
            progress = dataclasses.replace(self.modes.attempt.trainers.get(name, first), **fields)
            self.modes.on_trainer_progress(name, next(self._numbers), writes, vars(progress))

    def train(self, steps, seconds=1.0):
        attempt = self.modes.attempt
        self.report()
        for _ in range(steps):
            self.now += seconds
            self.report(step=attempt.trainer.step + 1)
            self._tick(0.0)
            if not attempt.is_open:
                break
        self.settle(2)

    def save(self, *names):
        """Let these ranks write a checkpoint of their step."""
        self.saved_step = self.modes.attempt.trainer.step
        self.report(*names, saved_step=self.saved_step, is_saving=False)

    def _obey(self, member):
        self.signals[member.name] = self.modes.attempt.end_signal
        if member.name not in self.modes.attempt.trainers:
            return self._exit(member, -self.modes.attempt.end_signal)
        self.save(member.name)
        self._exit(member, 75)
