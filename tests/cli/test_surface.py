"""The command line's subcommands, options and error format."""

import json
import subprocess
import sys
from importlib import metadata

import pytest

from shoal.cli import application, build_command, main

SURFACE = """
advise: STUDY --deadline --budget --price --local-batch --step-seconds --run --link --parameters
  --recipe --curve --goal --study --trials --report/--no-report --probe --probe-samples --json
  [-- ARGS]... --out --metric --max-steps --max-trainings --time-limit --link-workers --compare
  --max-workers --growing --module/-m --adapt
check: TRAIN.PY [ARGS]... --steps --json --module/-m --replica-size --global-batch --batch-policy --scaling
  --adapt
doctor: [RUN] --json --gpus
recipes: [NAME] --variant --json
release: RUN [DEVICE] --json
report: RUN --json
reproduce batch-size: --quick --long --out --json --strict --long-searches --processes --only
reproduce cifar10: --data --out --json --strict --only --seed
reproduce dynamic: --quick --long --out --json --strict --seed-base --long-cells --processes
reproduce leader: --quick --long --out --json --strict --long-cells --processes --only
reproduce loop: --out --json --strict --seed-base --processes
reproduce models: --out --json --strict --processes --only
resize: RUN N --json --now
run: TRAIN.PY [ARGS]... --workers --replica-size --groups --group-by --rebalance --run-dir --resume
  --script --checkpoint-every --join --token-file --bind --advertise --port --max-restarts
  --resume-args --resume-from
  --hang-seconds --gather-seconds --drain-seconds --patience --join-timeout --timeout --notice-file
  --report/--no-report --json --data --smoke --advice --lease-seconds --ray --ray-resource
  --global-batch --lr-factor --seed --max-steps --module/-m --auto-resume --notice-command --sigterm-is-notice
  --all-output --no-fork --share-gpus --nproc-per-node --nnodes --standalone --rdzv-endpoint
  --rdzv-backend --rdzv-id
  --master-addr --master-port --node-rank --local-addr --tls-cert --tls-key --tls-ca --schedule --batch-growth
  --scaling --batch-policy --local-batch --signals-to-handle --gather-machines --trust-resume-from --adapt
  --sync --world-size
simulate: FILE --out --json
status: RUN --watch --json --prometheus
study compare: STUDY... --out --goal --study --trials --train-samples --json
study curve: STUDY --goal --study --trials --split-by --train-samples --out --noise-scale --json
study export: STUDY DIR --csv --json
study import: ARCHIVE DIR --processes --json --column --run-pattern
  --runs --drop-column --step-scale --epoch-samples
study plan: STUDY --processes --full --json --pilot-seconds
study recenter: STUDY --out --widen --name --json
study run: STUDY [-- ARGS]... --out --processes --device --full --confirm --open --json --ray
  --ray-resource --goal --max-steps --trials --time-limit --module/-m --adapt
study status: STUDY --json
"""


def surface():
    import typer

    def walk(command, path):
        below = getattr(command, "commands", None)
        if below:
            return [line for name in sorted(below) for line in walk(below[name], [*path, name])]
        names = [
            "/".join([*p.opts, *p.secondary_opts]) if p.param_type_name == "option" else p.metavar
            for p in command.params
        ]
        return [f"{' '.join(path)}: {' '.join(names)}"]

    return walk(typer.main.get_command(application()), [])


def test_subcommands_and_options():
    listed = SURFACE.strip().replace("\n  ", " ").splitlines()
    assert [sorted(line.split()) for line in surface()] == [sorted(line.split()) for line in listed]


def test_the_sections_of_run_do_not_share_a_field():
    """The parser would give both the same value."""
    names = [parameter.name for parameter in build_command().commands["run"].params]
    assert len(names) == len(set(names))


def test_importing_the_command_line_imports_nothing_heavy():
    heavy = "{'typer', 'rich', 'matplotlib', 'scipy', 'sklearn'}"
    code = f"import sys, shoal.cli; print(sorted({heavy} & set(sys.modules)))"
    out = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert out.stdout.strip() == "[]"


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["run"], "Missing argument 'TRAIN.PY'"),
        (["run", "--bogus", "train.py"], "No such option: --bogus"),
        (["run", "none.py"], "none.py: no such file"),
        (["run", "--workers", "4:1", "none.py"], "Did you mean --workers 1:4?"),
        (["run", "--workers", "0", "none.py"], "at least 1 worker"),
        (["run", "--port", "x", "none.py"], "Invalid value for '--port'"),
        (["run", "--resume", "none.py"], "no run of none.py"),
        (["run", "--script", "none.toml", "none.py"], "--script none.toml: cannot be read"),
        (["resize", "none", "2"], "none: no such run directory"),
        (["resize", "none", "two"], "Invalid value for 'N'"),
        (["swim"], "No such command 'swim'"),
    ],
)
def test_usage_errors(arguments, message, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert main(arguments) == 2
    captured = capsys.readouterr()
    assert message in captured.err
    assert len(captured.err.splitlines()) == 1
    assert captured.out == ""
    assert list(tmp_path.iterdir()) == []


def test_invalid_option_values(tmp_path, capsys):
    (tmp_path / "train.py").write_text("")
    run_dir = tmp_path / "run"
    for option, value, message in (
        ("--hang-seconds", "1", "--hang-seconds 1"),
        ("--drain-seconds", "0", "--drain-seconds 0"),
        ("--patience", "nan", "--patience nan"),
        ("--port", "99999", "--port 99999"),
        ("--max-restarts", "-1", "--max-restarts -1"),
        ("--bind", "0.0.0.0", "--advertise ADDRESS"),
        ("--bind", "192.0.2.1", "Cannot listen"),
    ):
        given = ["run", "--run-dir", str(run_dir), option, value, str(tmp_path / "train.py")]
        assert main(given) == 2
        error = capsys.readouterr().err
        assert message in error
        assert len(error.splitlines()) == 1
    assert not run_dir.exists()


def test_help(capsys):
    assert main(["--help"]) == 0
    assert "reproduce" in capsys.readouterr().out
    assert main(["run", "--help"]) == 0
    assert "MIN:MAX" in capsys.readouterr().out


@pytest.mark.processes
@pytest.mark.release_check
def test_json_goes_to_stdout_and_logs_to_stderr(tmp_path):
    train = tmp_path / "train.py"
    train.write_text("import sys\nprint('arguments', sys.argv[1:], __name__, __file__)\n")
    command = [sys.executable, "-m", "shoal", "run", "--json", "--run-dir", str(tmp_path / "run")]
    done = subprocess.run(
        [*command, "--no-report", str(train), "--json", "--lr", "0.1"],
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    )
    document = json.loads(done.stdout)
    assert document == json.loads((tmp_path / "run" / "summary.json").read_text())
    assert (document["exit_code"], document["workers"]) == (0, {"w0": 0})
    # Arguments after the script go to the script, as with `python train.py`.
    assert f"arguments ['--json', '--lr', '0.1'] __main__ {train}" in done.stderr
    assert "shoal: Starting 1 worker." in done.stderr


def test_version(capsys):
    assert main(["--version"]) == 0
    assert capsys.readouterr().out == f"shoal {metadata.version('shoal')}\n"
