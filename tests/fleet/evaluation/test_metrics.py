"""torchmetrics, ragged predictions and the user's own values, against one plain process."""

from fractions import Fraction

import pytest
import torch
from torch import nn
from torch.nn.utils import prune

import shoal
from shoal.fleet.state.codec import PICKLE
from tests.fleet.small_fleet import classes, classifier
from tests.support.threads import ThreadScript, run_workers
from tests.survivors import survivors

X, Y = classes(50)


def on_workers(function, script=None, **options):
    def worker(world):
        model = classifier()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with shoal.init(model, optimizer, world=world, **options) as fleet:
            return function(fleet)

    return survivors(run_workers(3, worker, script), script)


@pytest.mark.slow
@pytest.mark.parametrize("script", [None, ThreadScript(kills={0: 1}, failures={2: {1}})])
def test_a_metric_collection_sees_each_sample_once(script):
    import torchmetrics as tm

    def make():
        kinds = (tm.Accuracy, tm.F1Score, tm.AUROC, tm.ConfusionMatrix)
        return tm.MetricCollection([kind("multiclass", num_classes=3) for kind in kinds])

    def evaluate(fleet):
        metrics = make()

        def update(model, batch):
            metrics.update(model(batch[0]), batch[1])

        scores = fleet.evaluate((X, Y), update, metrics=metrics, local_batch=7)
        assert scores == fleet.evaluate((X, Y), metrics, local_batch=7)
        return scores

    expected = {name: value.tolist() for name, value in make()(classifier()(X), Y).items()}
    for scores in on_workers(evaluate, script):
        torch.testing.assert_close(scores, expected)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning:pycocotools")
@pytest.mark.parametrize("iou_type", ["bbox", "segm"])
def test_mean_average_precision(iou_type):
    from torchmetrics.detection import MeanAveragePrecision

    def image(index, shift):
        boxes = torch.tensor([[shift + k, 0.0, 8 + k, 8] for k in range(index % 3)]).reshape(-1, 4)
        masks = (torch.arange(12) >= boxes[:, :1, None]).expand(-1, 12, -1).clone()
        scores, labels = torch.full((len(boxes),), 1 / (index + 1)), torch.arange(len(boxes))
        return {"boxes": boxes, "masks": masks, "scores": scores, "labels": labels}

    def update(metric, indices):
        metric.update([image(i, i % 4) for i in indices], [image(i, 0) for i in indices])

    def evaluate(fleet):
        metric = MeanAveragePrecision(iou_type=iou_type)
        return fleet.evaluate(
            torch.arange(11), lambda _, b: update(metric, b.tolist()), metrics=metric, local_batch=2
        )["map"]

    update(plain := MeanAveragePrecision(iou_type=iou_type), range(11))
    assert 0 < (expected := plain.compute()["map"].item()) < 1
    assert on_workers(evaluate) == [expected] * 3


@pytest.mark.slow
def test_a_local_metric_warns_and_all_reduce_merges_it(caplog):
    import torchmetrics as tm

    original = tm.Metric.sync

    def correlate(fleet):
        metric = tm.PearsonCorrCoef()
        metric.update(X[fleet.rank :: 3, 0], X[fleet.rank :: 3, 1])
        metric.compute()
        return fleet.all_reduce(metric).item()

    assert on_workers(correlate) == pytest.approx([X.T.corrcoef()[0, 1].item()] * 3, abs=1e-5)
    assert "only this worker's samples" in caplog.text
    assert tm.Metric.sync is original


def test_ragged_predictions():
    def predict(model, batch):
        return {
            "detections": [{"boxes": torch.ones(n, 4)} for n in batch.tolist()],
            "padded": torch.ones(len(batch), int(batch.max())),
            "text": [str(n) for n in batch.tolist()],
        }

    for found in on_workers(lambda fleet: fleet.predict(torch.arange(5), predict, local_batch=2)):
        assert [len(image["boxes"]) for image in found["detections"]] == [0, 1, 2, 3, 4]
        assert [len(row) for row in found["padded"]] == [1, 1, 3, 3, 4]
        assert found["text"] == list("01234")


@pytest.mark.parametrize(("op", "value"), [("sum", 3), ("mean", 1), ("min", 0), ("max", 2)])
def test_all_reduce(op, value):
    def reduce(fleet):
        return fleet.all_reduce({"a": fleet.rank, "b": [torch.tensor([fleet.rank])]}, op)

    assert on_workers(reduce) == [{"a": value, "b": [torch.tensor([value])]}] * 3


def test_gather_between_steps_leaves_out_idle_workers(caplog):
    def sizes(fleet):
        batches = fleet.batches(X[:17], local_batch=4)
        return [fleet.gather(len(batch)) for batch in batches if fleet.skip()]

    assert on_workers(sizes) == [[[4, 4, 4], [4, 1]]] * 2 + [[[4, 4, 4]]]
    assert "Only 2 of 3 workers" in caplog.text


def test_all_reduce_needs_stop_instead_of_break():
    def count(fleet, stop):
        for _ in fleet.batches(X, local_batch=4):
            if fleet.skip() and stop:
                fleet.stop()
            break
        return fleet.all_reduce(1)

    def refused(fleet):
        with pytest.raises(shoal.UsageError, match=r"fleet\.stop"):
            count(fleet, False)

    on_workers(refused)
    assert on_workers(lambda fleet: count(fleet, True)) == [3, 3, 3]


@pytest.mark.slow
def test_a_repeated_evaluation_keeps_a_metrics_array_and_its_unreduced_state(tmp_path):
    import torchmetrics as tm

    class Totals(tm.Metric):
        def __init__(self):
            super().__init__()
            self.add_state("totals", torch.zeros(3), dist_reduce_fx=None)

        def update(self, output, target):
            self.totals += output.sum(0)

        def compute(self):
            return self.totals.sum(0).numpy()

    def train_one_step(**options):
        model, metric = classifier(), Totals()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with shoal.init(model, optimizer, run_dir=tmp_path, **options) as fleet:
            for _ in fleet.epochs(1):
                (score,) = fleet.evaluate((X, Y), metric, local_batch=25).values()
                for x, _ in fleet.batches((X, Y), local_batch=10):
                    fleet.backward(model(x).mean())
                    fleet.step()
                    fleet.stop()
        return score.tolist(), metric.compute().tolist()

    assert train_one_step() == train_one_step(resume=True)
    stored = b"".join(path.read_bytes() for path in tmp_path.glob("checkpoints/*/*.distcp"))
    assert b"totals" in stored and PICKLE.encode() not in stored


@pytest.mark.slow
@pytest.mark.parametrize("place", ["before the loop", "before the batches"])
def test_a_score_that_cannot_be_stored_warns_after_a_resume(tmp_path, caplog, place):
    import torchmetrics as tm

    class Total(tm.SumMetric):
        def update(self, output, target):
            super().update(output.sum())

    class ExactTotal(Total):
        def compute(self):
            return Fraction(float(super().compute()))

    def train_one_step(**options):
        model = classifier()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        metrics = {"stored": Total(), "exact": ExactTotal()}
        with shoal.init(model, optimizer, run_dir=tmp_path, **options) as fleet:
            if place == "before the loop":
                scores = fleet.evaluate((X, Y), metrics=metrics, local_batch=25)
            for _ in fleet.epochs(1):
                if place == "before the batches":
                    scores = fleet.evaluate((X, Y), metrics=metrics, local_batch=25)
                for x, _ in fleet.batches((X, Y), local_batch=10):
                    fleet.backward(model(x).mean())
                    fleet.step()
                    fleet.stop()
        return scores

    first = train_one_step()
    assert "uses the weights of step" not in caplog.text
    second = train_one_step(resume=True)
    assert second["exact"] != first["exact"]
    assert "uses the weights of step 1" in caplog.text
    if place == "before the batches":
        assert second["stored"] == first["stored"]


def test_a_worker_without_an_evaluation_batch_prunes_a_training_only_head_as_its_peer_does():
    def train(world):
        generator = torch.Generator().manual_seed(0)
        model = nn.ModuleDict({"main": nn.Linear(6, 1), "head": nn.Linear(6, 40)}).double()
        for parameter in model.parameters():
            nn.init.uniform_(parameter, -0.4, 0.4, generator=generator)
        data = torch.randn(8, 6, generator=generator, dtype=torch.float64)
        optimizer = torch.optim.SGD(model.parameters(), lr=3.0)

        def score(model, x):
            return {"output": (model.main(x).sum(), len(x))}

        with shoal.init(model, optimizer, world=world, batch_policy="constant:4") as fleet:
            for _ in fleet.epochs(3):
                prune.l1_unstructured(model.head, "weight", 0.2)
                for x in fleet.batches(data, local_batch=2, shuffle=False):
                    head_loss = (model.head(x) - 1).square().mean()
                    fleet.backward(0.01 * model.main(x).square().mean() + head_loss)
                    fleet.step()
                fleet.evaluate(data[:1], score, local_batch=8)
        return model.head.weight_mask

    torch.testing.assert_close(run_workers(2, train), [train(None)] * 2)
