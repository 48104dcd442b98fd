"""Recipe files, options and the catalog."""

import json
import subprocess
import sys

import pytest

from shoal.cli import main
from shoal.papers.recipes.config import parse_command, read_catalog


def test_options_override_the_file_and_the_file_its_variants(tmp_path):
    path = tmp_path / "mine.toml"
    path.write_text('extends = "resnet50-imagenet"\nvariants = ["leader"]\nmax_steps = 5\nseed = 1')
    recipe = parse_command(
        str(path), [f"--data={tmp_path}", "--set=seed=2", "--set=precision=bf16"]
    )
    values = {key: tuple(entry.values()) for key, entry in recipe.describe().items()}
    assert values["seed"] == (2, "user")
    assert values["precision"] == ("bf16", "user")
    assert values["rule.sync_every"] == (64, "published")
    assert values["optimizer.lr"] == (0.1, "ours")
    assert not {"epochs", "optimizer.momentum", "schedule.warmup_epochs"} & values.keys()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("resnet50-imagnet", "Did you mean resnet50-imagenet"),
        ("absent.toml", "absent.toml: cannot be read"),
        ("fc-mnist", "--data DIR"),
        ("--data absent fc-mnist", "absent does not exist"),
        ("fc-mnist --workers 2", "before the recipe"),
        ("fc-mnist --variant huge", "Unknown variant"),
        ("fc-mnist --set epochs", "KEY=VALUE"),
        ("fc-mnist --set epochs=0", "epochs must be positive"),
        ("fc-mnist --set epochs=many", "epochs must be an integer"),
        ("fc-mnist --set batch_size=2", "Did you mean local_batch"),
        ("fc-mnist --set optimizer.name=adam", "optimizer.lr"),
        ("--smoke train.py", "for recipes"),
    ],
)
def test_bad_input_starts_nothing(arguments, message, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert main(["run", *arguments.split()]) == 2
    assert message in capsys.readouterr().err
    assert not list(tmp_path.iterdir())


def test_listing_marks_every_value_without_importing_torch():
    code = "import sys, shoal.cli; shoal.cli.main(['recipes', '--json']); assert 'torch' not in sys.modules"
    rows = json.loads(subprocess.check_output([sys.executable, "-c", code]))["recipes"]
    assert [row["name"] for row in rows] == list(read_catalog())
    for row in rows:
        assert {entry["source"] for entry in row["settings"].values()} - {"reported"} == {
            "published",
            "ours",
        }


def test_values_name_their_source():
    cnn7, resnet50 = (read_catalog()[n].describe() for n in ("cnn7-cifar10", "resnet50-imagenet"))
    assert cnn7["optimizer.lr"] == cnn7["rule.pull"] == {"value": 0.1, "source": "published"}
    assert resnet50["batch_norm"] == {"value": "sync", "source": "reported"}


def test_a_variant_can_be_shown(capsys):
    assert main(["recipes", "cnn7-cifar10", "--variant", "easgd"]) == 0
    assert "rule.beta = 0.43 # published" in " ".join(capsys.readouterr().out.split())
