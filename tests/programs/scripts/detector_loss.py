"""Print the held-out loss of a detector of ultralytics, for the pictures of `make_images.py`.

The program's own validation pads these tiny pictures to twice their side, which the model has never seen in training.
"""

import sys
from pathlib import Path

import torch
from torchvision.io import decode_image
from ultralytics.cfg import get_cfg

if __name__ == "__main__":
    files = sorted(Path("data/labels/val").glob("*.txt"))
    labels = torch.tensor([[float(word) for word in file.read_text().split()] for file in files])
    images = torch.stack([decode_image(f"data/images/val/{file.stem}.png") for file in files]) / 255
    batch = {"img": images, "batch_idx": torch.arange(len(files)), "cls": labels[:, :1], "bboxes": labels[:, 1:]}
    for file in sys.argv[1:]:
        model = torch.load(file, weights_only=False)["model"].float().eval()
        model.args = get_cfg()
        print("held-out loss:", model.loss(batch)[0].sum().item() / len(files))
