"""Put nanoGPT's files into this folder, with a text of 64 symbols in which each one follows from the one before."""

import pickle
import shutil
import sys
from pathlib import Path

import numpy as np

SYMBOLS = 64


def main():
    for name in ("train.py", "model.py", "configurator.py"):
        shutil.copy(Path(sys.prefix, "repository", name), name)
    (folder := Path("data/walk")).mkdir(parents=True)
    numbers = np.random.default_rng(0)
    for name, length in (("train", 400_000), ("val", 40_000)):
        (numbers.choice([1, 1, 2, 5], length).cumsum() % SYMBOLS).astype(np.uint16).tofile(folder / f"{name}.bin")
    (folder / "meta.pkl").write_bytes(pickle.dumps({"vocab_size": SYMBOLS}))


if __name__ == "__main__":
    main()
