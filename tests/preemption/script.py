"""Write a script for one machine that keeps its best model in a file.

Its training targets are three times the true ones, so the validation loss is lowest in about the third epoch, rises,
and then wavers. The script waits for an answer to each of its notes, by which the trial sets the pace.
"""

from __future__ import annotations

import textwrap

EPOCHS, STEPS_PER_EPOCH, FEATURES = 20, 12, 8
SOCKET_VARIABLE = "TRIAL_SOCKET"

SAVES = {
    "in place": 'torch.save(model.state_dict(), "best.pt")',
    "by os.replace": 'torch.save(model.state_dict(), "best.tmp")\nos.replace("best.tmp", "best.pt")',
    "to an open file": 'with open("best.pt", "wb") as file:\n    torch.save(model.state_dict(), file)',
    "by a copy": 'torch.save(model.state_dict(), "epoch.pt")\nshutil.copyfile("epoch.pt", "best.pt")',
    "under the epoch's number": (
        'torch.save(model.state_dict(), f"best-{epoch:02}.pt")\n'
        "if best_epoch is not None:\n"
        '    Path(f"best-{best_epoch:02}.pt").unlink(missing_ok=True)'
    ),
}

_RESUME = """
if os.path.exists("last.pt"):
    last = torch.load("last.pt")
    model.load_state_dict(last["model"])
    optimizer.load_state_dict(last["optimizer"])
    first, best, best_epoch = last["epoch"] + 1, last["best"], last["best_epoch"]
"""
_CHECKPOINT = """
    state = {"model": model.state_dict(), "optimizer": optimizer.state_dict()}
    torch.save({**state, "epoch": epoch, "best": best, "best_epoch": best_epoch}, "last.tmp")
    os.replace("last.tmp", "last.pt")"""


def source(save: str, *, resumes: bool) -> str:
    """Return the script. save: a key of `SAVES`. resumes: whether it keeps a checkpoint of its own."""
    final_path = 'max(Path().glob("best-??.pt"))' if "best-" in SAVES[save] else '"best.pt"'
    return f"""\
import json
import os
import shutil
import socket
from pathlib import Path

import torch
from torch.utils.data import DataLoader, TensorDataset

with socket.socket(socket.AF_UNIX) as connection:
    connection.connect(os.environ["{SOCKET_VARIABLE}"])
    trial = connection.detach()  # the node cannot compare a socket, and so would always replay the trained epochs


def tell(point, **values):
    os.write(trial, json.dumps({{"point": point, **values}}).encode() + b"\\n")
    os.read(trial, 1)


def weights():
    return model.weight.detach().numpy().tobytes().hex()


tell("start", pid=os.getpid())
torch.manual_seed(0)
inputs, held_out = torch.randn({4 * STEPS_PER_EPOCH}, {FEATURES}), torch.randn(64, {FEATURES})
targets = 3 * inputs.sum(1, keepdim=True) + 4 * torch.randn(len(inputs), 1)
loader = DataLoader(TensorDataset(inputs, targets), batch_size=4, shuffle=True)
model = torch.nn.Linear({FEATURES}, 1, bias=False)
optimizer = torch.optim.Adam(model.parameters(), lr=0.05)
first, best, best_epoch = 0, float("inf"), None
{_RESUME * resumes}
for epoch in range({"first, " * resumes}{EPOCHS}):
    for rows, wanted in loader:
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(model(rows), wanted).backward()
        before = weights()
        optimizer.step()
        tell("step", epoch=epoch, trained=weights() != before)
    with torch.no_grad():
        loss = torch.nn.functional.mse_loss(model(held_out), held_out.sum(1, keepdim=True)).item()
    tell("files begin")
    if loss < best:
{textwrap.indent(SAVES[save], " " * 8)}
        best, best_epoch = loss, epoch
        tell("saved", epoch=epoch, loss=loss, weights=weights()){_CHECKPOINT * resumes}
    tell("files end", epoch=epoch)

tell("files begin")
model.load_state_dict(torch.load({final_path}))
tell("files end", epoch={EPOCHS})
"""
