"""A model of any kind shows the agreed values, and gets its own ones back with the next steps."""

import numpy as np
import pytest
import torch
from torch import nn

from support.replicas import CASES, bind, vector, whole


@pytest.mark.filterwarnings("ignore:CUDA cannot page-lock")
@pytest.mark.parametrize(("kind", "dtype"), CASES)
def test_the_difference_from_the_agreed_model_comes_back(kind, dtype):
    model = whole(nn.Linear(8, 6)).to(dtype)
    bound = bind(model, kind)
    bound.round()
    bound.add("weight", 2.0)  # an exchange whose delta is still pending
    bound.replica.flush()
    view = bound.view()
    agreed = np.zeros_like(view)  # as is the padding of each node's tensors
    agreed[bound.place("weight")] = agreed[bound.place("bias")] = 3
    for chunk, (start, stop) in enumerate(bound.model_buffer.layout.chunks):
        bound.model_buffer.replace_published(chunk, agreed[start:stop])
    bound.replica.load_agreed_model()
    assert set(vector(model).tolist()) == {3}
    np.testing.assert_array_equal(bound.view(), view)
    for _ in range(8):
        bound.round()
    np.testing.assert_array_equal(bound.view(), view)
    own = np.concatenate([view[bound.place("weight")], view[bound.place("bias")]])
    assert torch.equal(vector(model).cpu(), torch.from_numpy(own).double().cpu())
