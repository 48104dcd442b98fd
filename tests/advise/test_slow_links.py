"""The comparison of one worker, all-reduce and sync rules over a link."""

import json

import pytest
import torch

import shoal
from shoal.advise.slow_links import compare_rules, fit_period, format_rules, model_round
from shoal.advise.step_time import LINKS, parse_link
from shoal.cli import main
from shoal.errors import UsageError
from shoal.testing.threads import run_workers
from tests.advise.test_advise import TABLE, TIMING, import_table
from tests.advise.test_noise_scale import X, Y, compute_loss, create_line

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
        ("1mbit", "one worker wins.", 102),
        ("100mbit", "one worker wins, unless DiLoCo(sync_every=85) on 4 workers", 85),
        ("100gbe", "all-reduce on 4 workers wins.", 1),
    ],
)
def test_verdict_and_period(link, verdict, period):
    advice = compare_rules(link=link, **JOB)
    assert advice.headline.startswith(f"Over {link}, {verdict}")
    assert [option.period for option in advice.options] == [None, 1, period, period]
    assert "at least 408" in format_rules(advice)[5]


def test_two_runs_give_the_fastest_period():
    period, steps = fit_period([(64, 796), (256, 1084)], 4e-3, 0.3)
    assert period == min(range(1, 999), key=lambda h: (700 + 1.5 * h) * (4e-3 + 0.3 / h))
    assert steps == pytest.approx(700 + 1.5 * period)
    assert fit_period([(64, 800), (256, 790)], 4e-3, 0.3) == (512, 795)
    advice = compare_rules(link="100mbit", runs={"diloco": [(32, 500), (256, 600)]}, **JOB)
    assert "Over 100mbit, DiLoCo(sync_every=95) on 4 workers wins" in advice.headline


def test_study_compares_rules_if_the_link_is_slow(tmp_path, capsys):
    def advise(link):
        options = ["--json", "--no-report", "--parameters=25e6", f"--link={link}"]
        assert main(["advise", str(tmp_path), *TIMING, *options]) == 0
        return json.loads(capsys.readouterr().out)

    import_table(tmp_path, TABLE)
    assert "rules" not in advise("100gbe")
    alone, together, diloco, _ = advise("10mbit")["rules"]["options"]
    assert alone["seconds"] == pytest.approx(6500, rel=1e-3)
    assert together["seconds"] == pytest.approx(1700 * (1 + 150 / 1.17), rel=1e-3)
    assert diloco["period"] == 425 and diloco["is_lower_bound"]


@pytest.mark.slow
def test_runs_of_a_script_refine_the_period(tmp_path, monkeypatch, capsys):
    def run(name, workers, sync):
        def work(world):
            model = create_line()
            optimizer = torch.optim.SGD(model.parameters(), lr=0.005)
            with shoal.init(model, optimizer, world=world, sync=sync, run_dir=name) as fleet:
                for x, y in fleet.steps((X, Y), max_steps=128, local_batch=32):
                    fleet.backward(compute_loss(model, x, y))
                    fleet.step()

        run_workers(workers, work)

    monkeypatch.chdir(tmp_path)
    run("base", 2, shoal.sync.AllReduce())
    for period in (4, 16):
        run(f"h{period}", 2, shoal.sync.LocalSGD(sync_every=period))
    command = ["advise", "base", "--link=10kbit", "--step-seconds=0.01", "--json"]
    assert main([*command, "--compare=h4", "--compare=h16"]) == 0
    alone, together, diloco, local = json.loads(capsys.readouterr().out)["options"]
    assert alone["seconds"] == pytest.approx(0.02 * together["steps"])
    assert local["round_bytes"] == pytest.approx(160) and local["period"] == 32
    assert local["steps"] == pytest.approx(together["steps"], rel=0.25)
    assert diloco["is_lower_bound"] and not local["is_lower_bound"]
    assert main([*command, "--compare=base"]) == 2
    assert "no built-in sync rule with a period" in capsys.readouterr().err
