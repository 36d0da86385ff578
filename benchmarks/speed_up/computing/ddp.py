"""Train as `script.py` does, with DistributedDataParallel. Each rank has a batch of the size `--batch`.

`--epochs` may be a fraction here. The environment gives the rank and the address of rank 0, as with torchrun.
"""

from __future__ import annotations

import argparse
import math

import torch
from torch import distributed
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

from speed_up.computing.script import datasets, new_model, parse, train, write_result


def main(options: argparse.Namespace) -> None:
    distributed.init_process_group("gloo")
    rank, ranks = distributed.get_rank(), distributed.get_world_size()
    torch.manual_seed(options.seed)
    data, held_out = datasets(options.model, options.samples)
    model = new_model(options.model)
    order = torch.cat([torch.randperm(len(data)) for _ in range(math.ceil(options.epochs))])
    own = order[: int(options.epochs * len(data)) // ranks * ranks][rank::ranks]
    loader = DataLoader(data, batch_size=options.batch, sampler=own.tolist())
    timing = train(DistributedDataParallel(model, gradient_as_bucket_view=True), loader, 1, options.rate)
    write_result(model, held_out, timing)
    distributed.destroy_process_group()


if __name__ == "__main__":
    main(parse())
