"""torchrun's command lines, and the hints and help that a new user gets."""

import shlex
from pathlib import Path

import pytest

from shoal._support.limits import available_cpus
from shoal.cli import build_command, main, run
from shoal.cli.help import EXAMPLES
from shoal.cli.torchrun import UNSUPPORTED
from shoal.launcher.rundir import new_token
from tests.launcher.supervised import TRAIN, WORKER, Run, until
from tests.support.processes import reserve_port

TOKEN = "0123456789abcdef0123"


@pytest.fixture
def launch(tmp_path, monkeypatch):
    """Return a function from a command line to the settings and the address that it would join."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SHOAL_TOKEN", TOKEN)
    monkeypatch.setattr(run, "is_listening", lambda *_: False)
    Path("train.py").write_text("parser.add_argument('--run_dir')\n")
    launches = []
    monkeypatch.setattr(run, "_launch", lambda *given, **_: launches.append(given) or 0)

    def launch(options, arguments=""):
        code = main(["run", *options.split(), "train.py", *arguments.split()])
        return code or launches.pop()

    return launch


@pytest.mark.parametrize(
    ("options", "size"),
    [
        ("--nproc-per-node 4", (4, 4, 4)),
        ("--standalone --nnodes=1 --nproc_per_node=2 --max_restarts 3", (2, 2, 2)),
        ("--nproc_per_node 2 --master_port 1234 --master_addr 127.0.0.1 --node_rank 0", (2, 2, 2)),
        (
            "--rdzv-backend=c10d --rdzv-endpoint=localhost:0 --rdzv_id 7 --nproc-per-node 1",
            (1, 1, 1),
        ),
        ("--nproc-per-node cpu", (available_cpus(),) * 3),
        pytest.param(
            "--workers 1:auto", (available_cpus(), 1, available_cpus()), marks=pytest.mark.slow
        ),
    ],
)
def test_one_machine_stays_on_loopback(launch, monkeypatch, options, size):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    config, address = launch(options, "--my_option 1")
    assert (config.start, config.minimum, config.maximum) == size
    assert (address, config.bind, config.port) == (None, "127.0.0.1", 0)
    assert config.arguments == ("--my_option", "1")


def test_machine_with_the_endpoint_supervises(launch):
    config, address = launch("--nnodes 2:4 --nproc-per-node 3 --rdzv-endpoint 127.0.0.2")
    assert (config.start, config.minimum, config.maximum) == (3, 6, 12)
    assert (address, config.bind, config.port) == (None, "127.0.0.2", 29400)
    static = "--nnodes 2 --master-addr 127.0.0.2 --node-rank"
    assert launch(f"{static} 0")[0].port == 29500
    assert launch(f"{static} 1 --master-port 7 --resume")[1] == "127.0.0.2:7"


def test_machines_that_share_the_run_need_no_endpoint(launch):
    config, address = launch("--nnodes 3 --nproc-per-node 2 --auto-resume --run-dir run")
    assert (config.start, config.minimum, config.maximum, address) == (2, 6, 6, None)


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ("--nnodes=1:4", "--rdzv-endpoint HOST:PORT on every machine"),
        ("--nnodes 4:2", "Use N or MIN:MAX"),
        ("--nnodes 2 --standalone", "means one machine"),
        ("--nnodes 2 --rdzv-endpoint 127.0.0.1:0", "a fixed port"),
        ("--node-rank 1", "below --nnodes"),
        ("--nproc-per-node xpu", "Use a number, gpu, cpu or auto"),
        ("--nproc-per-node 2 --workers 2", "Omit --workers"),
        ("--rdzv-backend etcd", "the first machine is the rendezvous"),
        ("--log_dir=logs", "Use --run-dir"),
        ("--signals-to-handle SIGTERM,USR1", "has USR1"),
        ("--signals_to_handle=SIGKILL", "cannot stop a run"),
        ("--tee 3", "--all-output"),
        ("python", "Omit python"),
    ],
)
def test_refusal_says_what_to_do(launch, capsys, options, advice):
    assert launch(options) == 2
    assert advice in capsys.readouterr().err


def test_kubeflows_variables_and_the_job_id_count(launch, monkeypatch):
    for name, value in {"NNODES": 2, "NPROC_PER_NODE": 3, "RDZV_ENDPOINT": "127.0.0.1:7"}.items():
        monkeypatch.setenv(f"PET_{name}", str(value))
    config, _ = launch("--rdzv-id a")
    assert (config.start, config.minimum, config.port) == (3, 6, 7)
    assert new_token() == f"{TOKEN}-61"


def test_several_machines_need_a_token(launch, capsys, monkeypatch):
    monkeypatch.delenv("SHOAL_TOKEN")
    assert launch("--nnodes 2 --rdzv-endpoint 127.0.0.1") == 2
    assert "the same SHOAL_TOKEN or --token-file" in capsys.readouterr().err


def test_every_option_of_torchrun_is_accepted_or_explained(launch, capsys):
    from torch.distributed.run import get_args_parser

    command = build_command().commands["run"]
    known = {name for option in command.params for name in option.opts} | {"-h", "--help"}
    theirs = {name.replace("_", "-") for name in get_args_parser()._option_string_actions}
    assert not theirs - known - UNSUPPORTED.keys()


def test_every_accepted_option_reads_torchruns_variable(launch, monkeypatch):
    from torch.distributed.run import get_args_parser

    theirs = get_args_parser()._option_string_actions
    for option in build_command().commands["run"].params:
        for name in theirs.keys() & option.opts:
            assert option.envvar == f"PET_{theirs[name].dest.upper()}"
    monkeypatch.setenv("PET_MAX_RESTARTS", "3")
    config, _ = launch("")
    assert (config.max_restarts, config.may_restart) == (3, True)
    assert not launch("--max-restarts 0")[0].may_restart


def test_option_after_the_script_gets_a_hint_unless_the_script_has_it(launch, capsys):
    launch("", "--workers 2 --run-dir x --seed 1")
    (hint,) = capsys.readouterr().err.splitlines()
    assert hint.startswith("shoal: --workers follows the script's name")


def test_option_on_both_sides_of_the_script_gets_no_hint(launch, capsys):
    launch("--workers 2", "--workers 0")
    assert capsys.readouterr().err == ""


def test_scripts_help_leaves_no_run_that_a_resume_would_pick(launch, capfd):
    Path("train.py").write_text("import argparse\nargparse.ArgumentParser().parse_args()")
    assert main(["run", "train.py", "-h"]) == 0
    assert capfd.readouterr().out.startswith("usage: train.py") and not Path("runs").exists()
    for name in ("train-1", "train-2"):
        Path("runs", name).mkdir(parents=True)
    Path("runs/train-1/run.json").touch()
    assert launch("--resume")[0].run_dir == Path("runs/train-1")


@pytest.mark.parametrize("path", EXAMPLES)
def test_help_has_an_example_that_parses(path, capsys):
    assert main([*path.split()[1:], "-h"]) == 0
    text = " ".join(capsys.readouterr().out.split())
    assert f"Example: {EXAMPLES[path]}" in text
    assert "<bool>" not in text and "...]..." not in text
    command, words = build_command(), shlex.split(EXAMPLES[path])[1:]
    while hasattr(command, "commands"):
        command = command.commands[words.pop(0)]
    command.make_context("shoal", words)


def test_the_help_of_run_starts_with_what_a_first_run_needs(capsys):
    assert main(["run", "-h"]) == 0
    head, _, options = capsys.readouterr().out.partition("Arguments")
    examples = [line.strip() for line in head.splitlines() if line.strip().startswith("shoal run")]
    assert len(examples) == 3
    for example in examples:
        build_command().commands["run"].make_context("shoal", shlex.split(example)[2:])
    flags = [
        "--workers",
        "--adapt",
        "--batch-policy",
        "--scaling",
        "--sync",
        "--resume",
        "--join",
        "--tls-cert",
    ]
    places = {flag: options.index(f"│ {flag} ") for flag in flags}
    first = [
        places[flag] for flag in ("--workers", "--adapt", "--batch-policy", "--resume", "--join")
    ]
    assert first == sorted(first)
    assert max(places["--scaling"], places["--sync"]) < places["--resume"] < places["--tls-cert"]


@pytest.mark.processes
def test_same_command_starts_a_run_on_two_machines(tmp_path):
    (tmp_path / "token").write_text(TOKEN)
    options = ["--nnodes=2", "--nproc_per_node=2", f"--rdzv-endpoint=127.0.0.1:{reserve_port()}"]
    options.append(f"--token-file={tmp_path / 'token'}")
    runs = []
    try:
        for name in "ab":
            (tmp_path / name).mkdir()
            script = TRAIN.replace(
                "here = Path(__file__).parent", f"here = Path({str(tmp_path)!r})"
            )
            runs.append(Run(tmp_path / name, script, *options))
        supervisor = until(
            lambda: next((one for one in runs if one.events("start")), None), "a start"
        )
        supervisor.until_at_work("w0", "w1", "x2", "x3")
        (tmp_path / "finish").touch()
        assert [one.wait() for one in runs] == [0, 0]
    finally:
        for one in runs:
            one.close()


@pytest.mark.processes
def test_error_that_repeats_on_the_second_machine_ends_the_run(tmp_path):
    script = WORKER + (
        "def work(step):\n"
        "    report(1)\n"
        "    if step == 40 and os.environ['SHOAL_WORKER'].startswith('x'):\n"
        "        raise MemoryError\n"
        "train()\n"
    )
    options = ["--nnodes=2", "--master-addr=127.0.0.1", f"--master-port={reserve_port()}"]
    runs = []
    try:
        for rank in "01":
            (tmp_path / rank).mkdir()
            given = [*options, f"--node-rank={rank}"]
            runs.append(Run(tmp_path / rank, script, *given, environment={"SHOAL_TOKEN": TOKEN}))
        assert [one.wait() for one in runs] == [1, 1]
        assert all("MemoryError" in o.out + o.err and "micro_batch" in o.out + o.err for o in runs)
        assert len(runs[0].events("worker_joined")) == 2
    finally:
        for one in runs:
            one.close()
