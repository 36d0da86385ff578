"""Write pictures of boxes and discs, with the description of a tiny detector, into this folder for ultralytics."""

import json
import random
from pathlib import Path

from PIL import Image, ImageDraw

SIDE = 32
IMAGES = {"train": 192, "val": 128}


def write_images(split):
    rng = random.Random(split)
    for kind in ("images", "labels"):
        Path("data", kind, split).mkdir(parents=True)
    for number in range(IMAGES[split]):
        image = Image.frombytes("RGB", (SIDE, SIDE), bytes(82 + value // 4 for value in rng.randbytes(3 * SIDE**2)))
        label, size = rng.randrange(2), rng.randrange(12, 22)
        left, top = rng.randrange(SIDE - size), rng.randrange(SIDE - size)
        draw = ImageDraw.Draw(image)
        (draw.rectangle, draw.ellipse)[label]((left, top, left + size, top + size), fill=("red", "cyan")[label])
        image.save(f"data/images/{split}/{number}.png")
        # Inexact labels give the loss a floor, which a short training gets close to.
        box = [one + rng.uniform(-2, 2) for one in (left + size / 2, top + size / 2, size, size)]
        label ^= rng.random() < 0.15
        Path(f"data/labels/{split}/{number}.txt").write_text(f"{label} " + " ".join(str(one / SIDE) for one in box))


if __name__ == "__main__":
    for split in IMAGES:
        write_images(split)
    splits = {split: f"images/{split}" for split in IMAGES}
    Path("data/shapes.yaml").write_text(json.dumps({**splits, "names": ["box", "disc"]}))
    backbone = [[-1, 1, "Conv", [channels, 3, 2]] for channels in (8, 16, 16)]
    # With the usual `reg_max` of 16, the first boxes are much larger than these pictures, and hardly learn.
    model = {"nc": 2, "reg_max": 4, "backbone": backbone, "head": [[[2], 1, "Detect", ["nc"]]]}
    Path("tiny.yaml").write_text(json.dumps(model))
    # ultralytics downloads this font unless the file exists, although only plots read it.
    Path(".config/Ultralytics").mkdir(parents=True)
    Path(".config/Ultralytics/Arial.ttf").touch()
