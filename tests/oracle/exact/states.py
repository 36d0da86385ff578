"""Give a script state that each iteration leaves for the next. The script tells its observer what state it finds."""

from __future__ import annotations

_CALL = "    outputs, marks, echo = net(inputs, rows)\n"
_ERROR = "    if HOOKED:\n"
_FORWARD = """    def forward(self, values, numbers):
        return self.head(self.body(values)), self.marks[numbers], numbers + 0
"""
_MODEL = "net = model = Net()"
_DATA = "data, held_out, features = examples(SIZE), examples(16), {}\n"

_CARRIED_FORWARD = """    def forward(self, values, numbers, before):
        return self.head(self.body(values)) + before.sin().mean() / 10, self.marks[numbers], numbers + 0, before + 1
"""
_CARRIED_CALL = """    global hidden
    outputs, marks, echo, after = net(inputs, rows, hidden)
    if model.training:
        observer.expect_state(hidden[0].item())
        hidden = after.detach()
"""
_COUNTING_FORWARD = """    def forward(self, values, numbers):
        self.calls += self.training
        return self.head(self.body(values)) + 1 / (1 + self.calls), self.marks[numbers], numbers + 0
"""
_COUNTER = """    if model.training:
        observer.expect_state(model.calls - 1)
"""
_COLLATOR = """class Collator:
    def __init__(self):
        self.batches = 0
    def __call__(self, rows):
        self.batches += 1
        return [*observer.collate(rows), torch.full((len(rows),), self.batches - 1)]
"""
_COLLATED = """    if model.training:
        observer.expect_state(given[4][0].item())
"""
_TABLE = """    if model.training:
        observer.expect_state((visits[given[2]] - visits.min()).max().item(), 0)
        visits[given[2]] += 1
"""
_IN_ORDER = """class InOrder(torch.utils.data.Dataset):
    def __init__(self, inner):
        self.inner, self.due = inner, 0
    def __len__(self):
        return len(self.inner)
    def __getitem__(self, index):
        observer.expect_state(index, self.due * bool(index))
        self.due = index + 1
        return self.inner[index]
data = InOrder(data)
"""
_EDITS = {
    "": {},
    "carried": {
        _FORWARD: _CARRIED_FORWARD,
        _CALL: _CARRIED_CALL,
        _MODEL: "hidden = torch.zeros(4).to(DEVICE)\n" + _MODEL,
    },
    "counter": {_FORWARD: _COUNTING_FORWARD, _MODEL: "Net.calls = 0\n" + _MODEL, _ERROR: _COUNTER + _ERROR},
    "collator": {"=observer.collate": "=Collator()", _MODEL: _COLLATOR + _MODEL, _ERROR: _COLLATED + _ERROR},
    "table": {_ERROR: _TABLE + _ERROR, _MODEL: "visits = torch.zeros(SIZE)\n" + _MODEL},
    "in order": {_DATA: _DATA + _IN_ORDER, "shuffle=True": "shuffle=False"},
}


def with_state(head: str, state: str) -> str:
    """Return the part of a script before its training, changed so that it keeps a kind of `ExactPlan.state`."""
    for old, new in _EDITS[state].items():
        assert head.count(old) == 1, old
        head = head.replace(old, new)
    return head
