"""The rows of :mod:`.states` that add and move entries. Each writes what an earlier release took for granted.

0.6 to 0.8 added entries without raising the format, so these functions look at what a state has.
"""

from __future__ import annotations

from typing import Any

from shoal.migrate import values

type State = dict[str, Any]

CARRIED = "script variables"
CARRIED_BY_RANK = "script variables by rank"
"""The two parts that ``carry_variables=True`` stored up to 0.8."""
_RATES = "shoal.rates"
_LOADER_KEYS = {"position", "is_held", "numbers", "generators"}


def complete_trained_epochs(state: State) -> State:
    """Format 1 treats every trained epoch as complete."""
    progress = state["progress"]
    progress["bodies"] = progress["cursor"] // progress["samples"] if progress["samples"] else 0
    return state


def fill_progress(state: State) -> State:
    stored = state["progress"]
    del stored["format"]
    # 0.1 and 0.2 had another fingerprint of the data.
    moments = stored.pop("mark", [])
    state["progress"] = {
        "skipped": 0,
        "epoch_start_step": stored["step"],
        "data": {},
        "row": "",
        "fingerprint": "",
        "migrated_fingerprint": moments,
        "sets_differ": False,
        "workers": 0,
        "stopped": 0,
        "limits": [],
        "catch_up_due": False,
        **stored,
    }
    top = {"epoch": -1, "is_open": False, "values": {}, "scores": {}, "goes_on": False}
    state["evaluation"] = {"top": top, "setup_scores": {}, **state["evaluation"]}
    return {"begun_epoch": -1, "coming": "", "resumed": False, **state}


def fill_data_position(state: State) -> State:
    """0.2 overrode an epoch that the script had set, and seeded every stream again as it read.

    The epoch that it has begun continues without either, so its order may turn out to be another one.
    """
    position = state["progress"]["data"]
    if "epoch" not in position:
        return state
    if "offset" in position:  # a stream's bookmark
        position.setdefault("version", 1)
        position["may_reorder"] = position["version"] == 1
    else:
        position["may_reorder"] = "since" not in position
        position.setdefault("ranks", 1)  # Up to 0.6, a batch sampler was drawn from as one rank.
    return state


def fill_model(state: State) -> State:
    state.pop("norm_order", None)
    if scale := state.get("loss_scale"):  # Up to 0.7, its settings were torch's defaults.
        settings = {"growth_factor": 2.0, "backoff_factor": 0.5, "growth_interval": 2000}
        state["loss_scale"] = settings | scale
    state["optimizer"].setdefault("parameter_names", [])
    return {
        "frozen": [],
        "model_metadata": {},
        "buffers": [],
        "copied_buffers": [],
        "reshaped_buffers": [],
        "nonpersistent": {},
        "masked": {},
        "initially_pruned": [],
        "initially_nonfinite": [],
        "initially_trainable": None,
        "trainable": None,
        "added_groups": [],
        "bucket_layout": {},
        "loss_scale": None,
        "optimizer_has_collectives": None,
        **state,
    }


def fill_scaling(state: State) -> State:
    """Up to 0.5, a state lacked the first step's size. Its own workers stand for those of that step."""
    first_step = None
    if workers := state["progress"]["workers"]:
        first_step = {"workers": workers, "global_batch": None, "is_assumed": True}
    rule = state["rule"] = {
        "first_step": first_step,
        "has_reported_change": False,
        "is_default": False,
        "setup_workers": 0,
        "reference": None,
        **state["rule"],
    }
    if rule["first_step"] is not None:
        rule["first_step"].setdefault("planned_batch", None)
    if rule["name"] == "measured":
        rule["settings"]["study"].setdefault("goal", "")
    return state


def move_into_parts(state: State) -> State:
    """Up to 0.4, the attributes and the rates had entries of their own. 0.1 stored no rates."""
    parts = state["extra"]
    parts.setdefault("shoal.attributes", state.pop("attributes", {}))
    untouched = {
        "is_user_owned": False,
        "groups": [],
        "schedulers": {},
        "scheduled_groups": {},
        "clock": None,
    }
    rates = state.pop("rates", None) or {"now": untouched, "in_loop": None}
    parts.setdefault(_RATES, {**rates, "base": list(state["base_lrs"])})
    return state


def translate_optimizer(state: State) -> State:
    return {**state, "optimizer": values.translate_optimizer(state["optimizer"])}


def date_carried_variables(state: State) -> State:
    """Nothing keeps these up to date any more, so they hold only until the run's next step."""
    if CARRIED in state["extra"]:
        state["extra"][CARRIED]["step"] = state["progress"]["step"]
    return state


def fill_part(name: str, part: Any) -> Any:
    if name == _RATES:
        return _fill_rates(part)
    if not isinstance(part, dict):
        return part
    if name == "plain loop":
        return {"other_gradients": {}, "omitted": [], "gradient_use": "unknown", **part}
    inner = part.get("trainer")  # A script's own part can have this name too.
    if name == "trainer" and isinstance(inner, dict) and "is_fast_forwarding" in inner:
        return _fill_accelerator(part)
    if part.keys() == _LOADER_KEYS:
        return {**part, "is_split": False}
    return part


def _fill_rates(rates: Any) -> Any:
    """The record of an epoch's top has the base rates and one capture. A part has up to two captures."""
    is_top = isinstance(rates, list)
    captures = rates[1:] if is_top else [rates["now"], *(rates["in_loop"] or ())[1:]]
    for captured in captures:
        captured.setdefault("pace", None)
    return rates


def _fill_accelerator(part: State) -> State:
    return {
        "planned_workers": 1,  # 0.2 planned for one.
        "zeroed": [],
        "stop": {"is_due": False},
        "moment": None,  # There was no journal of saves.
        "checkpoint": None,  # Up to 0.3, no hooks were run.
        **part,
        "trainer": {"keeps_zeros": False, **part["trainer"]},
    }
