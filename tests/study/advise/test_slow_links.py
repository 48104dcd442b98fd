"""The comparison of one worker, all-reduce and sync rules over a link."""

import json
import shlex
from pathlib import Path

import pytest

from shoal.cli import main
from shoal.errors import UsageError
from shoal.fleet.overrides.imposed_sync import impose_sync
from shoal.fleet.strategies.factory import RoundOptions
from shoal.launcher.worker import module_main
from shoal.papers.advice.slow_links import compare_rules, fit_period, format_rules, model_round
from shoal.papers.recipes.config import WORKER_SCRIPT
from shoal.study.advise.step_time import LINKS, parse_link
from shoal.sync import LocalSGD
from tests.study.advise.test_advise import TABLE, TIMING, import_table

# A Transformer of 65,000 weights, which needs 1,320 steps alone and 408 on four workers.
JOB = {"workers": 4, "model_bytes": 260e3, "step_seconds": 4e-3, "steps": 408}
JOB |= {"alone_steps": 1320, "alone_seconds": 5.28}


@pytest.mark.parametrize("text", ["1gbit", "1000Mbps", "1 Gbit/s", "125MB/s", "1000000kbit,0.1ms"])
def test_a_rate_equals_the_named_link(text):
    assert vars(parse_link(text)) == pytest.approx(vars(LINKS["1gbe"]))


@pytest.mark.parametrize("text", ["10", "10mb", "10MBps", "0mbit", "-1mbit", "10mbit,5", "infbit"])
def test_ambiguous_or_impossible_link_is_refused(text):
    with pytest.raises(UsageError, match="such as 10mbit"):
        parse_link(text)


@pytest.mark.parametrize(
    ("rule", "size", "hops"), [("allreduce", 6e6, 6), ("diloco", 6e6, 6), ("leader", 4e6 + 36, 2)]
)
def test_round_has_the_traffic_of_the_rule(rule, size, hops):
    cost = model_round(rule, 4, 4e6, parse_link("8mbit,10ms"))
    assert cost == pytest.approx((size, hops * 0.01 + size / 0.936e6))


@pytest.mark.parametrize(
    ("link", "verdict", "period"),
    [
        ("10kbit", "one worker wins.", 34),
        ("100mbit", "one worker wins, unless SparseLoCo(sync_every=16) on 4 workers", 34),
        ("100gbe", "all-reduce on 4 workers wins.", 16),
    ],
)
def test_verdict_and_period(link, verdict, period):
    advice = compare_rules(link=link, **JOB)
    assert advice.headline.startswith(f"Over {link}, {verdict}")
    periods = {option.rule: option.period for option in advice.options}
    assert periods.pop("sparse_loco") <= period
    assert list(periods.values()) == [None, 1, period, period]
    (row,) = (line for line in format_rules(advice) if line.startswith("sparse_loco"))
    assert "at least 408" in row


@pytest.mark.parametrize(("link", "is_longer"), [("1mbit", True), ("100mbit", False)])
def test_a_period_above_that_of_sync_is_named_with_its_cost(link, is_longer):
    advice = compare_rules(link=link, **JOB)
    notes = [note for note in advice.notes if "alone would choose a period of 16" in note]
    assert [("period of 34" in note, "worse model" in note) for note in notes] == [
        (True, True)
    ] * is_longer
    assert f"--sync sparse_loco:sync_every={34 if is_longer else 16} " in advice.command


def test_two_runs_give_the_fastest_period():
    period, steps = fit_period([(64, 796), (256, 1084)], 4e-3, 0.3)
    assert period == min(range(1, 999), key=lambda h: (700 + 1.5 * h) * (4e-3 + 0.3 / h))
    assert steps == pytest.approx(700 + 1.5 * period)
    assert fit_period([(64, 800), (256, 790)], 4e-3, 0.3) == (512, 795)
    advice = compare_rules(link="100mbit", runs={"diloco": [(32, 500), (256, 600)]}, **JOB)
    assert "Over 100mbit, DiLoCo(sync_every=96) on 4 workers wins" in advice.headline


@pytest.mark.slow
@pytest.mark.release_check
def test_study_compares_rules_if_the_link_is_slow(tmp_path, capsys):
    def advise(link):
        options = ["--json", "--no-report", "--parameters=25e6", f"--link={link}"]
        assert main(["advise", str(tmp_path), *TIMING, *options]) == 0
        return json.loads(capsys.readouterr().out)

    import_table(tmp_path, TABLE)
    assert "rules" not in advise("100gbe")
    alone, together, _, diloco, _ = advise("10mbit")["rules"]["options"]
    assert alone["seconds"] == pytest.approx(6500, rel=1e-3)
    assert together["seconds"] == pytest.approx(1700 * (1 + 150 / 1.17), rel=1e-3)
    assert diloco["period"] == 141 and diloco["is_lower_bound"]


@pytest.mark.slow
@pytest.mark.release_check
def test_study_prints_the_table_of_rules_only_on_request(tmp_path, capsys):
    import_table(tmp_path, TABLE)
    command = [
        "advise",
        str(tmp_path),
        *TIMING,
        "--no-report",
        "--parameters=25e6",
        "--link=10mbit",
    ]
    assert main(command) == 0
    text = capsys.readouterr().out
    assert "--link-workers 4" in text and "Over 10mbit" not in text
    assert main([*command, "--link-workers=4"]) == 0
    assert "Over 10mbit" in capsys.readouterr().out


def write_run(name, steps_per_halving, **config):
    """Two workers whose steps take 10 ms. The loss of an all-reduce run has a noise scale of 64."""
    noise = {"squares": 1.5, "pieces": 1, "share": 0.5, "mean_square": 2, "compute_seconds": 0.01}
    rows = [
        {"row": f"r{step}", "parent_row": f"r{step - 1}", "step": step, "commits": step, "rank": 0}
        | {"workers": 2, "global_batch": 64, "time": step / 100, "from": 64 * step - 64}
        | {"to": 64 * step, "loss": 0.5 ** (step / steps_per_halving)}
        | ({} if "sync" in config else {"noise": noise})
        for step in range(1, 401)
    ]
    Path(name, "metrics").mkdir(parents=True)
    Path(name, "events.jsonl").touch()
    Path(name, "metrics/w0.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    config |= {"local_batch": 32, "model": {"parameters": 1000, "trained_bytes": 4000}}
    Path(name, "run.json").write_text(json.dumps(config))


def test_runs_of_a_script_refine_the_period(tmp_path, monkeypatch, capsys):
    def advise(*options, code=0):
        assert main(["advise", "base", "--link=100kbit", "--json", *options]) == code
        out, error = capsys.readouterr()
        return error if code else json.loads(out)["options"]

    monkeypatch.chdir(tmp_path)
    write_run("base", 100)
    for period in (10, 40):
        write_run(f"h{period}", 100 + period * 2.5, sync=repr(LocalSGD(sync_every=period)))
    alone, together, *_ = advise("--link-workers=4")
    assert (alone["seconds"], together["steps"]) == pytest.approx((8, 300))
    alone, together, _, diloco, local = advise("--compare=h10", "--compare=h40")
    assert together["steps"] == pytest.approx(190, abs=2) and diloco["is_lower_bound"]
    assert local["period"] == pytest.approx((40 * local["round_seconds"] / 0.01) ** 0.5, abs=1)
    assert local["steps"] == pytest.approx(190 * (1 + local["period"] / 40), rel=0.02)
    assert "no built-in sync rule" in advise("--compare=base", code=2)
    assert "on 4 workers" in advise("--compare=h10", "--link-workers=4", code=2)


@pytest.mark.parametrize(
    ("started", "adapt", "program"),
    [
        (["fit.py", "--name", "a b"], None, ["fit.py", "--name", "a b"]),
        ([module_main.__file__, "tool"], "lightning", ["--adapt", "lightning", "-m", "tool"]),
        ([str(WORKER_SCRIPT), "mine.toml"], None, ["mine.toml"]),
    ],
    ids=["script", "module", "recipe"],
)
def test_the_advised_command_runs_the_same_program(tmp_path, capsys, started, adapt, program):
    run = tmp_path / "run"
    write_run(run, 100, command=["python", *started])
    start = {"kind": "start", "time": 0.0, "overrides": {"adapt": adapt}}
    (run / "events.jsonl").write_text(json.dumps(start) + "\n")
    assert main(["advise", str(run), "--link=100kbit", "--json"]) == 0
    advice = json.loads(capsys.readouterr().out)
    words = shlex.split(advice["command"])
    assert words[:5] == ["shoal", "run", "--workers", "2", "--sync"] and words[6:] == program
    rule, _ = impose_sync(words[5], RoundOptions())
    fastest = min(advice["options"][2:], key=lambda option: option["seconds"])
    assert (rule.name, rule.sync_every) == (fastest["rule"], fastest["period"])
