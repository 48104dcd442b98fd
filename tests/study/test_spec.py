"""Parsing, validating, comparing and extending study specs."""

from __future__ import annotations

import dataclasses
import json
import re
import tomllib
from pathlib import Path

import pytest

from shoal.errors import UsageError
from shoal.study import (
    Budget,
    CurveSpec,
    Discrete,
    Goal,
    Grid,
    Integer,
    Linear,
    Log,
    ReverseLog,
    Space,
    StudySpec,
    load_spec,
)
from shoal.study.spec_file import format_toml, spec_from_canonical
from shoal.study.trials.records import SearchKey

TOML = """
name = "small"
workload = "digits_mlp"
workload_parameters = { widths = [16] }
global_batches = [4, 8, 16]
repeats = 2
seed = 7
sampler = "sobol"
allow_batch_norm = true

[budget]
trials = 5
draw_limit = 9
max_steps = 300
kappa = 1
full = true

[grid]
ratio = 1.1

[[goals]]
metric = "val/classification_error"
value = 0.2

[[goals]]
metric = "val/classification_error"
value = 0.1

[curves.sgd.space]
lr = { scale = "log", min = 1e-3, max = 1 }

[curves.decayed]
optimizer = "nesterov"
schedule = "linear_decay"
fixed = { weight_decay = 1e-4 }
[curves.decayed.space]
lr = { scale = "log", min = 1e-3, max = 1 }
momentum = { scale = "reverse_log", min = 0, max = 0.99 }
decay_steps = { scale = "integer", min = 10, max = 300, log = true }
end_factor = { scale = "discrete", values = [0.0, 0.1] }
[curves.decayed.space_at.16]
lr = { scale = "linear", min = 0.1, max = 1 }
momentum = { scale = "reverse_log", min = 0, max = 0.99 }
decay_steps = { scale = "integer", min = 10, max = 300 }
end_factor = { scale = "discrete", values = [0.0] }
"""


def _python() -> StudySpec:
    lr, momentum = Log(min=1e-3, max=1), ReverseLog(min=0, max=0.99)
    return StudySpec(
        name="small",
        workload="digits_mlp",
        workload_parameters={"widths": [16]},
        global_batches=(4, 8, 16),
        repeats=2,
        seed=7,
        sampler="sobol",
        allow_batch_norm=True,
        budget=Budget(feasible=5, draws=9, steps=300, kappa=1, full=True),
        grid=Grid(ratio=1.1),
        goals=(
            Goal(metric="val/classification_error", value=0.2),
            Goal(metric="val/classification_error", value=0.1),
        ),
        curves={
            "sgd": CurveSpec(optimizer="sgd", space=Space({"lr": lr})),
            "decayed": CurveSpec(
                optimizer="nesterov",
                schedule="linear_decay",
                fixed={"weight_decay": 1e-4},
                space=Space(
                    {
                        "lr": lr,
                        "momentum": momentum,
                        "decay_steps": Integer(min=10, max=300, log=True),
                        "end_factor": Discrete(values=(0.0, 0.1)),
                    }
                ),
                spaces={
                    16: Space(
                        {
                            "lr": Linear(min=0.1, max=1),
                            "momentum": momentum,
                            "decay_steps": Integer(min=10, max=300),
                            "end_factor": Discrete(values=(0.0,)),
                        }
                    )
                },
            ),
        },
    )


def _written(tmp_path: Path, text: str) -> StudySpec:
    path = tmp_path / "study.toml"
    path.write_text(text)
    return load_spec(path)


def test_toml_matches_python(tmp_path: Path) -> None:
    spec = _written(tmp_path, TOML)
    assert spec == _python()
    assert spec.canonical() == _python().canonical()
    assert spec.hash == _python().hash
    assert spec.base == tmp_path


def test_defaults(tmp_path: Path) -> None:
    spec = _written(
        tmp_path,
        'name = "s"\nworkload = "digits_tiny"\nglobal_batches = [8]\n'
        'goals = { metric = "val/cross_entropy_error", value = 0.3 }\n'
        "budget = { trials = 10, max_steps = 205 }\n"
        'curves.sgd.space.lr = { scale = "log", min = 0.1, max = 1 }\n',
    )
    assert spec.budget == Budget(feasible=10, draws=40, steps=205, kappa=3.0, full=False)
    assert (spec.repeats, spec.seed, spec.sampler, spec.grid) == (5, 0, "halton", Grid())
    assert spec.curves["sgd"].optimizer == "sgd" and spec.curves["sgd"].schedule == "constant"
    # 205 lies between two points of the grid.
    assert spec.steps == spec.grid.floor(205) < 205


def test_searches_repeat_by_repeat() -> None:
    keys = _python().searches()
    assert len(keys) == len(set(keys)) == 2 * 2 * 3
    assert keys[0] == SearchKey(curve="sgd", global_batch=4, repeat=0)
    assert [key.repeat for key in keys] == [0] * 6 + [1] * 6


def test_canonical_spec_round_trip() -> None:
    spec = _python()
    read = spec_from_canonical(json.loads(json.dumps(spec.canonical())))
    assert read == spec and read.hash == spec.hash
    assert read.difference(spec) == [] and spec.grows_into(read)
    assert read.recorded_fingerprint == spec.resolved.fingerprint
    with pytest.raises(UsageError, match="format 99"):
        spec_from_canonical(spec.canonical() | {"format": 99})


def test_reading_a_study_needs_neither_its_data_nor_its_code() -> None:
    facts = _python().canonical() | {"workload": "gone.py:mine", "workload_parameters": {}}
    read = spec_from_canonical(facts)
    assert read.canonical() == facts
    with pytest.raises(UsageError, match="no such file"):
        _ = read.resolved


def test_a_workload_that_changed_under_a_study_is_refused() -> None:
    facts = _python().canonical()
    assert spec_from_canonical(facts).resolved.name == "digits_mlp"
    changed = spec_from_canonical(facts | {"workload_parameters": {"widths": [17]}})
    with pytest.raises(UsageError, match="not what this study began with"):
        _ = changed.resolved


def test_differences_are_listed_one_per_line() -> None:
    here = _python()
    curve = dataclasses.replace(here.curves["sgd"], space=Space({"lr": Log(min=1e-2, max=1)}))
    there = dataclasses.replace(
        here,
        repeats=3,
        curves={**here.curves, "sgd": curve},
        goals=here.goals[:1],
        workload_parameters={"widths": [17]},
    )
    assert here.difference(there) == [
        "workload_parameters.widths: [16] here, [17] there",
        "the workload's data, or the source of its model, loss or metrics, or their config",
        "curves.sgd.space.lr.min: 0.001 here, 0.01 there",
        "goals.0.value: 0.1 here, 0.2 there",
        'goals.1.metric: "val/classification_error" here, nothing there',
        "goals.1.value: 0.2 here, nothing there",
        "repeats: 2 here, 3 there",
    ]


def test_which_orders_matter() -> None:
    here = _python()
    turned = dataclasses.replace(
        here, curves=dict(reversed(here.curves.items())), goals=here.goals[::-1]
    )
    assert here.hash == turned.hash and here.difference(turned) == []
    assert here.grows_into(turned)
    # A draw's k-th coordinate belongs to the k-th parameter.
    curve = here.curves["decayed"]
    spaces = {16: Space(dict(reversed(list(curve.spaces[16].items()))))}
    space = Space(dict(reversed(list(curve.space.items()))))
    other = dataclasses.replace(
        here,
        curves={**here.curves, "decayed": dataclasses.replace(curve, space=space, spaces=spaces)},
    )
    assert here.hash != other.hash and not here.grows_into(other)
    assert here.difference(other) == [
        "the order of the searched parameters, which determines the trials"
    ]


def test_valid_extensions() -> None:
    small = _python()
    more = dataclasses.replace(
        small,
        repeats=5,
        global_batches=(2, 4, 8, 16),
        budget=dataclasses.replace(small.budget, feasible=6, draws=11, steps=301),
        curves={
            **small.curves,
            "decayed": dataclasses.replace(
                small.curves["decayed"],
                spaces={**small.curves["decayed"].spaces, 2: small.curves["decayed"].space},
            ),
            "more": small.curves["sgd"],
        },
    )
    assert small.grows_into(small) and small.grows_into(more) and not more.grows_into(small)
    assert set(small.searches()) < set(more.searches())
    moved = {**small.curves, "sgd": dataclasses.replace(small.curves["sgd"], optimizer="adamw")}
    for other in (
        dataclasses.replace(small, seed=8),
        dataclasses.replace(small, grid=Grid()),
        dataclasses.replace(small, curves=moved),
        dataclasses.replace(small, curves={"sgd": small.curves["sgd"]}),
        dataclasses.replace(small, budget=dataclasses.replace(small.budget, feasible=4)),
        dataclasses.replace(small, budget=dataclasses.replace(small.budget, draws=8)),
        dataclasses.replace(small, budget=dataclasses.replace(small.budget, steps=299)),
        dataclasses.replace(small, budget=dataclasses.replace(small.budget, kappa=2)),
        dataclasses.replace(small, workload_parameters={"widths": [17]}),
    ):
        assert not small.grows_into(other)


BAD = [
    ('name = "small"', 'nmae = "small"', r"Unknown key .*nmae.*Did you mean name"),
    ("repeats = 2", "repaets = 2", r"Unknown key .*repaets.*Did you mean repeats"),
    ("seed = 7", "batch_size = 7", r"Unknown key .*batch_size.*Did you mean global_batches"),
    ("trials = 5", "trails = 5", r"Unknown key .*budget.trails.*Did you mean trials"),
    ("ratio = 1.1", "ration = 1.1", r"Unknown key .*grid.ration.*Did you mean ratio"),
    ("value = 0.2", "valeu = 0.2", r"Unknown key .*goals\[0\].valeu.*Did you mean value"),
    ("[curves.sgd.space]", "[curves.sgd.spaec]", r"Unknown key .*curves.sgd.spaec"),
    ('{ scale = "log", min = 1e-3', '{ scale = "log", mim = 1e-3', r"Unknown key .*space.lr.mim"),
    ('{ scale = "log", min', '{ scale = "logg", min', "scale 'logg'.*Did you mean log?"),
    ('{ scale = "log", min', '{ scal = "log", min', r"Missing .*lr.scale"),
    ('name = "small"', "", "Missing required key 'name'"),
    ("trials = 5", "", "Missing .*budget.trials"),
    ("max_steps = 300", "", "Missing .*budget.max_steps"),
    ("trials = 5", "trials = 5.0", "trials must be an integer, got 5.0"),
    ("trials = 5", "trials = 0", "trials must be at least 1"),
    ("draw_limit = 9", "draw_limit = 4", "draw_limit must .*got 4"),
    ("kappa = 1", "kappa = 0.5", "kappa must .*got 0.5"),
    ("kappa = 1", "kappa = true", "kappa must be a number, got True"),
    ("max_steps = 300", "max_steps = 0", "max_steps must .*got 0"),
    ("full = true", 'full = "yes"', "full must be true or false, got 'yes'"),
    ("repeats = 2", "repeats = 0", "repeats must .*got 0"),
    ("seed = 7", "seed = -1", "seed must .*got -1"),
    ('"sobol"', '"random"', "sampler 'random'.*halton or sobol"),
    ("[4, 8, 16]", "[]", "global_batches is empty"),
    ("[4, 8, 16]", "[8, 4, 16]", r"distinct and ascending.*Use \[4, 8, 16\]"),
    ("[4, 8, 16]", "[4, 4, 16]", "distinct and ascending"),
    ("[4, 8, 16]", "[0, 8, 16]", "global_batches must .*got 0"),
    ("[4, 8, 16]", "[4.5, 16]", "global_batches.* must be an integer"),
    ("[4, 8, 16]", "[4, 8]", "space_at has batch size 16, which is not in global_batches"),
    ("space_at.16", "space_at.large", "must be batch sizes"),
    ("value = 0.1", "value = 0.2", "twice"),
    ("value = 0.1", "value = 0.0", "unreachable"),
    ("value = 0.1", "value = inf", "finite"),
    ("value = 0.1", "value = 0.1\nlarger_is_better = true", "several metrics|smaller is better"),
    ('metric = "val/classification_error"', 'metric = "test/e"', "several metrics|validation data"),
    ("ratio = 1.1", "ratio = 1.0", "grid.ratio must .*got 1.0"),
    (
        "min = 1e-3, max = 1 }",
        "min = 1, max = 1 }",
        "curves.sgd.space.lr: .*min < max, got 1 and 1",
    ),
    ("min = 1e-3, max = 1 }", "min = 1e-3, max = nan }", "max of the log range must be finite"),
    ("min = 1e-3, max = 1 }", "min = 1e-3 }", "Missing .*lr.max"),
    ("min = 1e-3, max = 1 }", 'min = "a", max = 1 }', "lr.min must be a number, got 'a'"),
    ("min = 0, max = 0.99", "min = 0, max = 1.0", "decayed.space.momentum: max .*below 1, got 1"),
    (
        '"reverse_log", min = 0, max = 0.99',
        '"linear", min = 0, max = 1',
        "momentum must stay below 1",
    ),
    ("values = [0.0, 0.1]", "values = []", "at least one"),
    ("values = [0.0, 0.1]", 'values = ["a"]', "values.* must be a number, got 'a'"),
    ("weight_decay = 1e-4", "weight_decay = -1", "weight_decay must be at least 0"),
    ("weight_decay = 1e-4", "weight_decay = nan", "weight_decay must be finite"),
    ("weight_decay = 1e-4", "momentum = 0.9", "both fixed and searched"),
    ("weight_decay = 1e-4", "beta1 = 0.9", "'beta1'. nesterov with .* has lr, momentum"),
    ('optimizer = "nesterov"', 'optimizer = "lars"', "optimizer 'lars'.*sgd"),
    ('optimizer = "nesterov"', "optimizer = 3", "optimizer must be a string, got 3"),
    ('optimizer = "nesterov"', "", "curves.decayed .*`optimizer`"),
    ('schedule = "linear_decay"', 'schedule = "cyclic"', "schedule 'cyclic'.*constant"),
    ('schedule = "linear_decay"', "", "'decay_steps'. nesterov with the schedule constant"),
    (
        'end_factor = { scale = "discrete", values = [0.0] }',
        "",
        r"batch size 16 .*same parameters in the same order",
    ),
    ("[curves.sgd.space]", '["curves"."s g d".space]', "not named after an optimizer"),
    ('workload = "digits_mlp"', "workload = 3", "workload must be a string, got 3"),
    ("{ widths = [16] }", "3", "workload_parameters must be a table, got 3"),
    ("[4, 8, 16]", str(list(range(200, 0, -1))), r"195, \.\.\.\]"),
    ("name = ", "name : ", "is not TOML"),
]


@pytest.mark.parametrize(("good", "bad", "text"), BAD, ids=[bad or good for good, bad, _ in BAD])
def test_invalid_toml_reports_the_key(tmp_path: Path, good: str, bad: str, text: str) -> None:
    assert good in TOML
    with pytest.raises(UsageError, match=text) as refusal:
        _written(tmp_path, TOML.replace(good, bad, 1))
    line = str(refusal.value)
    assert not re.search(r"(\S+: )\1", line), "its place is told once"
    assert "\n" not in line and line.startswith(f"{tmp_path / 'study.toml'}: ")


def test_files_that_cannot_be_read(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=r"none\.toml: cannot be read"):
        load_spec(tmp_path / "none.toml")
    for encoding in ("latin-1", "utf-16"):
        (tmp_path / "bytes.toml").write_bytes(
            TOML.lstrip().replace("small", "größe", 1).encode(encoding)
        )
        with pytest.raises(
            UsageError, match=r"bytes\.toml: is not UTF-8 \(line 1\)\. Save it as UTF-8"
        ):
            load_spec(tmp_path / "bytes.toml")


def test_a_file_saved_by_windows_is_read(tmp_path: Path) -> None:
    as_saved = TOML.replace("\n", "\r\n").encode("utf-8-sig")
    (tmp_path / "study.toml").write_bytes(as_saved)
    assert load_spec(tmp_path / "study.toml").hash == _written(tmp_path, TOML).hash


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({"curves": {}}, "at least one curve"),
        ({"name": " "}, "must not be empty"),
        ({"goals": ()}, "at least one goal"),
        ({"curves": {"a b": _python().curves["sgd"]}}, "letters, digits"),
        ({"global_batches": (True,)}, "global_batches must .*got True"),
    ],
)
def test_mistakes_in_python(changes: dict[str, object], text: str) -> None:
    with pytest.raises(UsageError, match=text):
        dataclasses.replace(_python(), **changes)  # pyright: ignore


def test_errors_that_need_the_workload() -> None:
    spec = dataclasses.replace(_python(), global_batches=(8, 16, 2048))
    with pytest.raises(UsageError, match=r"global batch 2048 .*1024 samples"):
        _ = spec.resolved
    goal = Goal(metric="val/perplexity", value=3.0)
    with pytest.raises(UsageError, match="measures classification_error, cross_entropy_error"):
        _ = dataclasses.replace(_python(), goals=(goal,)).resolved
    workload = _python().resolved
    with pytest.raises(UsageError, match="to a Workload object"):
        dataclasses.replace(_python(), workload=workload)
    made = dataclasses.replace(_python(), workload=workload, workload_parameters={})
    assert made.fingerprint == _python().fingerprint


def test_parameters_that_json_cannot_hold() -> None:
    spec = dataclasses.replace(
        _python(), workload_parameters={"widths": {1}}, recorded_fingerprint="0"
    )
    with pytest.raises(UsageError, match="JSON cannot hold"):
        _ = spec.hash


@pytest.mark.parametrize("name", ["study_digits", "study_fashion"])
def test_the_examples_are_specs(name: str) -> None:
    spec = load_spec(Path(__file__).parents[2] / "examples" / f"{name}.toml")
    assert spec.repeats == 5 and spec.steps >= 1000
    assert all(
        b == 2 * a for a, b in zip(spec.global_batches, spec.global_batches[1:], strict=False)
    )


def test_the_digits_example_fits_its_data() -> None:
    spec = load_spec(Path(__file__).parents[2] / "examples" / "study_digits.toml")
    assert spec.resolved.samples("train") == 1024


def test_written_toml_keeps_every_character() -> None:
    values = {"name": 'é "🐟"\n', "table": {"🐟": [1, 0.5, True]}}
    assert tomllib.loads(format_toml(values)) == values


def test_a_stored_study_goes_on_after_its_built_in_workload_has_moved():
    spec = spec_from_canonical(tomllib.loads(TOML) | {"format": 1, "workload_fingerprint": "same"})
    stored = dataclasses.replace(spec, workload="shoal.reproduce.batch_size.workloads:classifier")
    moved = "shoal.papers.reproduce.batch_size.workloads:classifier"
    assert stored.grows_into(dataclasses.replace(spec, workload=moved))
    assert not stored.grows_into(spec)
