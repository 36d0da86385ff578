"""A restart restores the buffers of the modules that a training calls besides its model."""

import torch
from torch import nn

from adpsgd_node.trainer.model.called_modules import CalledModules


class Bank(nn.Module):
    def __init__(self, value, size=3):
        super().__init__()
        self.register_buffer("memory", torch.full((size,), float(value)))


def captured(model, *modules):
    called = CalledModules(model)
    for module in modules:
        called.note(module)
    return called.capture()


def restarted(state, *modules):
    called = CalledModules(nn.Linear(1, 1))
    called.restore(state)
    for module in modules:
        called.note(module)
    return called


def test_two_modules_of_one_class_get_their_own_buffers_back():
    first, second = Bank(0), Bank(0)
    restarted(captured(nn.Linear(1, 1), Bank(1), Bank(2)), first, second)
    assert (first.memory.tolist(), second.memory.tolist()) == ([1] * 3, [2] * 3)


def test_the_model_and_a_teacher_in_evaluation_mode_are_left_out():
    model = Bank(1)
    assert captured(model, nn.Sequential(model), Bank(2).eval()) == {}


def test_a_buffer_of_another_shape_stays_as_the_edited_script_has_made_it():
    edited = Bank(0, size=4)
    restarted(captured(nn.Linear(1, 1), Bank(1)), edited)
    assert edited.memory.tolist() == [0] * 4


def test_a_checkpoint_before_the_first_call_keeps_the_stored_buffers():
    state = captured(nn.Linear(1, 1), Bank(1))
    bank = Bank(0)
    restarted(restarted(state).capture(), bank)
    assert bank.memory.tolist() == [1] * 3
