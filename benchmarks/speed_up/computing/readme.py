"""Turn examples/regression.py into a script that takes a seed and writes the figures that `script.py` writes."""

from __future__ import annotations

from pathlib import Path

import machine

RESULT = """
middle = times[len(times) // 10 : len(times) * 9 // 10]
steps = int(next(iter(optimizer.state.values()))["step"])  # without the dry ones
result = dict(steps=steps, steps_per_s=(len(middle) - 1) / (middle[-1] - middle[0]), began=times[0], ended=ended)
with torch.no_grad():
    result["loss"] = nn.functional.mse_loss(model(test_points), test_values).item()
result["parameters"] = sum(parameter.numel() for parameter in model.parameters())
pathlib.Path("result.json").write_text(json.dumps(result))
"""


def written(folder: Path, seed: int, samples: int) -> Path:
    """Write the script into a folder, and return its path. Raises `RuntimeError` if the example has changed."""
    source = (machine.ROOT / "examples/regression.py").read_text()
    for before, after in {
        "manual_seed(0)": f"manual_seed({seed})",
        "examples(160_000)": f"examples({samples})",
        "schedule.step()\n": "schedule.step()\n        times.append(time.time())\nended = time.time()\n",
    }.items():
        if source.count(before) != 1:
            raise RuntimeError(f"examples/regression.py lacks {before.strip()}: adapt {__file__}")
        source = source.replace(before, after)
    folder.mkdir(parents=True, exist_ok=True)
    (file := folder / f"train_{seed}.py").write_text(f"import json, pathlib, time\n\ntimes = []\n{source}{RESULT}")
    return file
