"""``sync_rule.py RULE`` trains under one sync rule, in shoal's own loop."""

import sys

import steps
import task
import torch

import shoal

RULES = {
    "Leader": shoal.sync.Leader(sync_every=2, pull=0.2),
    "DiLoCo": shoal.sync.DiLoCo(sync_every=2, outer_momentum=0.7, outer_lr=0.7),
    "SparseLoCo": shoal.sync.SparseLoCo(sync_every=2, outer_lr=1.0, outer_momentum=0.5),
}
model = task.make_classifier()
# With momentum here too, the outer momentum of these short rounds would diverge.
optimizer = torch.optim.SGD(model.parameters(), 0.1)
fleet = shoal.init(model, optimizer, sync=RULES[sys.argv[1]])
for _ in fleet.epochs(task.EPOCHS):
    for x, y in fleet.batches(task.make_points().tensors, local_batch=task.GLOBAL_BATCH // 3):
        steps.begin(fleet.step_count, fleet.rank)
        fleet.backward(torch.nn.functional.cross_entropy(model(x), y))
        fleet.step()
if fleet.is_primary:
    task.save_weights(model.state_dict())
