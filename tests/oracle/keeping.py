"""Make a script keep a best model, a history, a log and two checkpoints, and check what restarts leave of them.

An *entry* is the number of the script's start, its epoch or step, and its score. The first score is the best one, and
the later ones improve on each other, so a script that has forgotten its best overwrites that file.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

DEFINITIONS = """
# The node does not see that the script writes this file, and must not take it for a configuration.
with open(os.open(f"{folder}/{name}.jsonl", os.O_RDONLY)) as own_notes:
    start = own_notes.read().count('{"kind": "start"')
os.makedirs(desk := f"{folder}/{name}-files", exist_ok=True)
def score_at(position, earlier):
    return 1 + 1 / (2 + position) if earlier or start > 1 else 0.5
def write_entry(entries):
    with open(f"{desk}/history.new", "w") as file:
        json.dump(entries, file)
    os.replace(f"{desk}/history.new", f"{desk}/history.json")
    with open(f"{desk}/log.jsonl", "a") as file:
        print(json.dumps(entries[-1]), file=file)
def note_files():
    if os.path.exists(f"{desk}/best.pt"):
        with open(f"{desk}/history.json") as file, open(f"{desk}/log.jsonl") as lines:
            found = {"history": json.load(file), "log": list(map(json.loads, lines))}
        note("files", best=torch.load(f"{desk}/best.pt"), names=sorted(os.listdir(desk)), **found)
"""
VARIABLES = "lowest, history, last_two = math.inf, [], []\n"
KEEP = """score = score_at(epoch, history)
history.append([start, epoch, score])
write_entry(history)
last_two.append(f"{desk}/at-{epoch}-{start}.pt")
torch.save(score, last_two[-1])
if len(last_two) > 2:
    os.remove(last_two.pop(0))
if score < lowest:
    lowest = score
    torch.save(score, f"{desk}/best.pt")
kept_entry = history[-1]
note("kept", entry=kept_entry)"""
"""The lines at the end of an epoch."""
IN_OBJECT = (
    "class Keeper:\n    def __init__(self):\n        "
    + VARIABLES
    + "    def keep(self, epoch):\n        "
    + KEEP.replace("\n", "\n        ")
    + "\nkeeper = Keeper()\n"
)
"""The same for a counted loop, which calls `keeper.keep(step)`."""
for _name in ("lowest", "history", "last_two"):
    IN_OBJECT = IN_OBJECT.replace(_name, f"self.{_name}")


def lost_work(notes: list[dict[str, Any]]) -> Iterator[str]:
    """Yield what the files at a script's end lack of its earlier starts."""
    due, pending, steps, starts = [], [], 0, 0
    for note in notes:
        if note["kind"] == "start":
            starts, pending = starts + 1, []
        elif note["kind"] == "kept":
            pending, steps = [note["entry"]] if steps else [], 0
        elif note["kind"] == "step" and note["changed"]:
            # A stop may interrupt an epoch's end, so an entry is due only once the script has trained on.
            due, pending, steps = due + pending, [], 1
    for files in [note for note in notes if note["kind"] == "files"][-1:]:
        earlier = [entry for entry in due if entry[0] < starts]
        for kind in ("history", "log"):
            if missing := [entry for entry in earlier if entry not in files[kind]]:
                yield f"its {kind} has lost {missing}"
        if len(positions := [entry[1] for entry in files["history"]]) != len(set(positions)):
            yield f"its history has the positions {positions}"
        if files["best"] > (best := min((entry[2] for entry in earlier), default=files["best"])):
            yield f"its best.pt has the score {files['best']:.2f}, and had {best:.2f}"
        last_two = {f"at-{position}-{start}.pt" for start, position, _ in files["history"][-2:]}
        found = {name for name in files["names"] if name.startswith("at-") and "before-restart" not in name}
        if not last_two <= found or len(found) > 1 + starts:  # each interrupted end of an epoch may leave one more
            yield f"its checkpoints are {sorted(found)}, not {sorted(last_two)}"
