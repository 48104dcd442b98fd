"""What training has changed in a script's objects reaches the same objects of a new start."""

import random
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from shoal.trainers.attributes import Attributes
from shoal.trainers.objects import MODEL, Root, ScriptObjects


def start():
    """Make the script's objects, as each of its starts does."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(2, 2), nn.Dropout(0.1), nn.Linear(2, 2))
    model[0].requires_grad_(False)
    history = []
    notes = SimpleNamespace(history=history, best=None, total=torch.zeros(2), is_ready=False)
    notes.generator = random.Random(0)
    notes.reference = nn.Linear(2, 2)
    script = SimpleNamespace(history=history, count=0, file=None)
    roots = {
        MODEL: Root(model),
        "notes": Root(notes),
        "script": Root(script, has_independent_attributes=True),
    }
    attributes = Attributes(ScriptObjects(roots))
    return SimpleNamespace(model=model, notes=notes, script=script, attributes=attributes)


def restart(old):
    entries = old.attributes.scan()
    changed, _ = old.attributes.split_shared(old.attributes.list_shared())
    new = start()
    return new, new.attributes.restore(entries, changed)


def test_nothing_is_stored_before_a_change():
    assert start().attributes.scan() == {}


def test_changes_arrive_in_place_so_that_references_stay_true():
    old = start()
    old.notes.history += [{"loss": step / 2} for step in range(200)]
    old.notes.best = old.model[2]
    old.notes.total += 3
    old.notes.generator.random()
    old.model[1].p = 0.5
    del old.script.count
    new, left = restart(old)
    assert left == {}
    assert new.script.history is new.notes.history and new.notes.history == old.notes.history
    assert new.notes.best is new.model[2]
    assert new.notes.total.tolist() == [3, 3]
    assert new.notes.generator.random() == old.notes.generator.random()
    assert new.model[1].p == 0.5 and not hasattr(new.script, "count")


def test_a_value_that_is_edited_after_its_first_scan_stays_current():
    old = start()
    old.notes.best = {"scores": [1]}
    old.attributes.scan()
    old.notes.best["scores"].append(2)
    assert restart(old)[0].notes.best == {"scores": [1, 2]}


def test_edits_of_the_values_in_a_long_dict_travel():
    old = start()
    vars(old.notes).update({f"sample {number}": [] for number in range(2000)})
    old.attributes.scan()
    vars(old.notes)["sample 7"].append(0.5)
    assert vars(restart(old)[0].notes)["sample 7"] == [0.5]


def test_a_long_log_of_an_earlier_run_grows():
    states = [SimpleNamespace(rows=list(range(5000))) for _ in range(2)]
    old, new = (Attributes(ScriptObjects({"state": Root(s, has_long_logs=True)})) for s in states)
    states[0].rows.append(5000)
    new.restore(old.scan(), {})
    assert states[1].rows == list(range(5001))


def test_a_secret_that_training_has_fetched_is_not_stored():
    old = start()
    old.script.access_token, old.script.best_key = "planted", "loss"
    assert "planted" not in repr(old.attributes.scan())
    new, left = restart(old)
    assert left.keys() == {"script.access_token"} and new.script.best_key == "loss"


def test_changes_survive_two_restarts_also_if_they_return_to_the_first_value():
    first = start()
    first.script.count, first.notes.best = 1, 0.5
    second, _ = restart(first)
    second.script.count = 0
    third, _ = restart(second)
    assert (third.script.count, third.notes.best) == (0, 0.5)


def test_an_importable_function_travels_by_its_name():
    old = start()
    old.notes.best = nn.functional.l1_loss
    assert restart(old)[0].notes.best is nn.functional.l1_loss


def test_an_object_with_a_change_that_cannot_be_stored_is_left_whole():
    old = start()
    old.notes.best, old.notes.is_ready = lambda: None, True
    old.script.count, old.script.file = 1, iter(range(3))
    new, left = restart(old)
    assert left.keys() == {"notes", "script.file"}
    assert left["notes"] == "notes.best has a function"
    assert (new.notes.best, new.notes.is_ready, new.script.count) == (None, False, 1)


def test_a_flag_does_not_arrive_without_the_hook_that_it_stands_for():
    old = start()
    old.model.register_forward_hook(lambda *_: None)
    old.notes.is_ready = True
    with torch.no_grad():
        old.model[2].weight += 1
    new, left = restart(old)
    assert left.keys() == {MODEL, "notes"} and not new.notes.is_ready
    assert torch.equal(new.model[2].weight, old.model[2].weight)


@pytest.mark.parametrize("is_changed", [False, True])
def test_a_frozen_weight_is_stored_only_if_training_has_changed_it(is_changed):
    old = start()
    if is_changed:
        old.model[0].weight.mul_(2)
    changed, frozen = old.attributes.split_shared(old.attributes.list_shared())
    assert (len(changed), len(frozen)) == ((3, 1) if is_changed else (2, 2))
    new, _ = restart(old)
    assert torch.equal(new.model[0].weight, old.model[0].weight)
    assert new.attributes.list_other_weights(frozen) == []
