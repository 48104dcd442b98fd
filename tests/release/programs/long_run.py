"""Train for so many steps that a small ``SHOAL_HISTORY_MB`` thins the run's journals and log.

The lengths of the rows are chosen so that each journal is last thinned shortly before the stop.
"""

import torch
from common import DATA, after_step, list_tensors, write_result

import shoal

torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
fleet = shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.0005))


def score(model, batch):
    return {"saw": (fleet.step_count % 10, 1)}


for batch in fleet.steps(DATA, local_batch=4, max_steps=2600):
    fleet.backward((model(batch)[:, 0] - batch.sum(1)).square().mean())
    fleet.step()
    fleet.log({"saw": fleet.step_count % 10, "square": fleet.step_count % 2})
    fleet.evaluate(DATA[:1], score, name="the validation that follows every single step")
    print(f"Step {fleet.step_count}", "." * 200)
    after_step(fleet.step_count, stop_step=2500)
write_result(fleet.rank, model=list_tensors(model))
