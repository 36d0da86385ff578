"""A script that never uses its model between two passes stops waiting for agreements, and no other script does."""

import copy
import io
import sys

import pytest
import torch
from torch import nn

from adpsgd_node.trainer.agreement.model_use import UNUSED_EPOCHS, ModelUse

MODEL = nn.Linear(2, 1)
USES = {
    "forward": lambda: MODEL(torch.ones(2)),
    "eval": MODEL.eval,
    "state": MODEL.state_dict,
    "copy": lambda: copy.deepcopy(MODEL),
    "save": lambda: torch.save(MODEL.weight, io.BytesIO()),
}


def after_epochs(between):
    use = ModelUse()
    for epoch in range(3 * UNUSED_EPOCHS):
        if use.is_possible:
            use.watch()
            between(epoch)
            use.stop()
    return use


@pytest.mark.parametrize("every", [1, 5, UNUSED_EPOCHS])
@pytest.mark.parametrize("action", USES.values(), ids=USES)
def test_a_script_that_uses_its_model_in_some_epochs_keeps_its_agreements(action, every):
    assert after_epochs(lambda epoch: (epoch + 1) % every or action()).is_possible
    assert sys.getprofile() is None


def test_a_script_that_only_prints_and_trains_loses_them():
    assert not after_epochs(lambda epoch: (f"epoch {epoch}", MODEL.train())).is_possible
    assert sys.getprofile() is None


def test_a_profiler_of_the_script_stays_in_place():
    sys.setprofile(profiler := lambda *_: None)
    try:
        assert after_epochs(str).is_possible
        assert sys.getprofile() is profiler
    finally:
        sys.setprofile(None)
