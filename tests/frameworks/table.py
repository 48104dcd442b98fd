"""The rows and columns of the scenarios. ``docs/generate.py`` prints them in the manual."""

from dataclasses import dataclass
from enum import Enum
from pathlib import Path


class Mode(Enum):
    UNEDITED = "unedited"
    ADAPTED = "adapted"
    PORTED = "ported"
    SHARDED = "sharded"


class Event(Enum):
    KILL = "Rank 0 is killed"
    KILL_ALL = "All is killed after a save"
    SIGNAL = "SIGTERM"
    SHRINK = "Shrink"
    GROW = "Grow"


@dataclass(frozen=True)
class Framework:
    """A script for one framework.

    Attributes:
        resume: The options that tell shoal how the unedited script resumes.
        arguments: Those of the unedited script.
        port: The replacements of text that port it.
        adapt: The value of `--adapt` that fits it.
        is_plain_loop: The port is of a plain PyTorch loop.
        keeps_order: The port has the unedited script's order of samples.
        package: What `make test-frameworks` installs for it alone, because other libraries would import it.
        can_resize: Its checkpoints load at another size.
    """

    title: str
    script: str
    resume: str
    arguments: str
    port: tuple[tuple[str, str], ...] = ()
    modes: tuple[Mode, ...] = (Mode.UNEDITED, Mode.ADAPTED, Mode.PORTED)
    adapt: str = ""
    is_plain_loop: bool = False
    keeps_order: bool = True
    package: str = ""
    can_resize: bool = True

    def read_script(self, mode):
        text = (Path(__file__).parent / "scripts" / f"{self.script}.py").read_text()
        for old, new in () if mode in (Mode.UNEDITED, Mode.ADAPTED) else self.port:
            assert text.count(old) == 1, old
            text = text.replace(old, new)
        return text

    @property
    def torchrun_arguments(self):
        return self.arguments.replace("{workers}", "2").replace("{accumulation}", "2")

    def restarts_trainer(self, mode):
        return bool(self.adapt) and mode is not Mode.UNEDITED

    def format_command(self, mode, workers=2):
        if self.restarts_trainer(mode):
            options = f"--workers {workers}"
            if mode is Mode.ADAPTED:
                options += f" --adapt {self.adapt}"
            return f"shoal run {options} train.py {self.torchrun_arguments}"
        start = f"shoal run --workers {workers} --global-batch 16"
        if mode is Mode.UNEDITED:
            lines = [f"{start} --local-batch 4", self.resume, f"train.py {self.arguments}"]
            return " \\\n    ".join(lines)
        if self.is_plain_loop:
            start = f"shoal run --workers {workers} --batch-policy split:16"
        if mode is Mode.SHARDED:
            start += " --replica-size 2"
        return f"{start} train.py"

    def refuses(self, event):
        return event in (Event.SHRINK, Event.GROW) and not self.can_resize


def port_loop(first_epoch):
    return (
        ("import steps\n", "import shoal\nimport steps\n"),
        ("dist.init_process_group(", "shoal.init_process_group()\ndist.init_process_group("),
        (
            f"for epoch in range({first_epoch}, task.EPOCHS)",
            "fleet = shoal.init(model, optimizer)\nfor epoch in fleet.epochs(task.EPOCHS)",
        ),
        (
            "for index, (x, y) in enumerate(loader):",
            "for x, y in (batches := fleet.batches(loader)):\n        index = batches.index",
        ),
    )


TRAINER_RESUME = (
    "--resume-args '--resume_from_checkpoint {directory}' "
    "--resume-from 'out/checkpoint-*/trainer_state.json'"
)
TRAINER_ADAPTER = "from shoal.integrations.transformers import elastic\n"
FRAMEWORKS = (
    Framework(
        "DDP",
        "ddp",
        "--resume-args '--resume {checkpoint}' --resume-from 'out/epoch_*.pt'",
        "--batch 4 --accumulation {accumulation}",
        port_loop("scheduler.last_epoch"),
        modes=(Mode.UNEDITED, Mode.PORTED),
        is_plain_loop=True,
    ),
    Framework(
        "FSDP2",
        "fsdp2",
        "--resume-args '--resume {directory}' --resume-from 'out/epoch_*/.metadata'",
        "--batch 4 --accumulation {accumulation}",
        port_loop("first_epoch"),
        modes=(Mode.UNEDITED, Mode.SHARDED),
        is_plain_loop=True,
    ),
    Framework(
        "Trainer with PEFT",
        "trainer_peft",
        TRAINER_RESUME,
        "--gradient_accumulation_steps {accumulation}",
        (
            ("import steps\n", f"{TRAINER_ADAPTER}import steps\n"),
            ("trainer.train(", "elastic(trainer)\ntrainer.train("),
        ),
        adapt="transformers",
    ),
    Framework(
        "TRL",
        "trl_sft",
        TRAINER_RESUME,
        "--gradient_accumulation_steps {accumulation}",
        (
            ("def main():\n", f"def main():\n    {TRAINER_ADAPTER}"),
            ("trainer.train(", "elastic(trainer)\n    trainer.train("),
        ),
        adapt="transformers",
        package="trl",
    ),
    Framework(
        "Lightning",
        "lightning_fit",
        "--resume-args '--ckpt_path {checkpoint}' --resume-from out/last.ckpt",
        "--devices {workers} --accumulate_grad_batches {accumulation}",
        (
            (
                "import steps\n",
                "from shoal.integrations.lightning import ShoalStrategy\nimport steps\n",
            ),
            ('strategy="ddp"', "strategy=ShoalStrategy()"),
        ),
        adapt="lightning",
    ),
    Framework(
        "Accelerate",
        "accelerate_loop",
        "--resume-args '--resume_from_checkpoint {directory}' "
        "--resume-from 'out/checkpoints/*/custom_checkpoint_0.pkl'",
        "--gradient_accumulation_steps {accumulation}",
        (
            ("from accelerate import", "from shoal.integrations.accelerate import"),
            ("range(scheduler.last_epoch // 4, ", "accelerator.epochs("),
        ),
        modes=(Mode.UNEDITED, Mode.PORTED, Mode.SHARDED),
        keeps_order=False,
    ),
    Framework(
        "DeepSpeed ZeRO-2",
        "deepspeed_zero",
        "--resume-args=--resume --resume-from out/latest",
        "--local_rank '${local_rank}' --accumulation {accumulation}",
        modes=(Mode.UNEDITED,),
        package="deepspeed",
        can_resize=False,
    ),
)
ROWS = [(framework, mode) for framework in FRAMEWORKS for mode in framework.modes]
