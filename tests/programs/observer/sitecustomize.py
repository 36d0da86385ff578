"""Record what a program trains, and keep it off the network. Python imports this file when it starts.

Each real backward pass adds a byte to `~/batches`, and each optimizer step a line to `~/observed.jsonl`. If
`OTHER_HOME` names the folder of another node, such a pass also sleeps as long as a GPU might compute, and longer while
this node is ahead of the other. So both nodes take part in a short run, however busy the machine is.
"""

import contextlib
import json
import os
import socket
import sys
import time
from importlib.machinery import PathFinder
from pathlib import Path

BACKWARD_S = 0.03
MOST_AHEAD = 4
"""Backward passes by which a node may be ahead of the other without waiting."""
LONGEST_WAIT_S = 0.5
"""Limit of that wait, as the other node may be waiting for this one's last samples."""
START_LIMIT_S = 300.0
OPEN, STAT = open, os.stat
"""Python's own functions. A node replaces them, and would hide the other node's `batches` as a log of a peer."""
LOCAL_HOSTS = (None, "", "localhost", "127.0.0.1", "::1", socket.gethostname())


class Observer:
    """Watches the first optimizer of this process by torch's own hooks, which put no frame around a step."""

    def __init__(self):
        self.home, self.other_home = Path.home(), os.environ.get("OTHER_HOME")
        self.optimizer_id = None
        self.batches = 0

    def find_spec(self, name, path=None, target=None):
        """Attach to torch's optimizers once the program has imported them. Daemons never do."""
        if name != "torch.optim.optimizer":
            return None
        spec = PathFinder.find_spec(name, path)
        execute = spec.loader.exec_module

        def exec_module(module):
            execute(module)
            self.attach(module)

        spec.loader.exec_module = exec_module
        return spec

    def attach(self, module):
        original = module.Optimizer.add_param_group

        def add_param_group(optimizer, group):
            original(optimizer, group)
            trained = [one for one in optimizer.param_groups[-1]["params"] if one.requires_grad]
            if trained and self.optimizer_id is None:
                self.optimizer_id = id(optimizer)
                trained[0].register_post_accumulate_grad_hook(self.after_backward)

        module.Optimizer.add_param_group = add_param_group
        module.register_optimizer_step_post_hook(self.after_step)

    def after_backward(self, _):
        self.batches += 1
        with OPEN(self.home / "batches", "ab") as file:
            file.write(b".")
        if self.other_home:
            deadline = time.monotonic() + (START_LIMIT_S if self.batches == 1 else LONGEST_WAIT_S)
            time.sleep(BACKWARD_S)
            while self.others_batches() < max(1, self.batches - MOST_AHEAD) and time.monotonic() < deadline:
                time.sleep(0.01)

    def after_step(self, optimizer, *_):
        """Record the program's own rates: this hook runs after the node's, which has taken the gain out again."""
        if id(optimizer) == self.optimizer_id:
            self.record(rates=[float(group["lr"]) for group in optimizer.param_groups])

    def others_batches(self):
        with contextlib.suppress(FileNotFoundError):
            return STAT(Path(self.other_home, "batches")).st_size
        return 0

    def record(self, rates):
        with OPEN(self.home / "observed.jsonl", "a") as file:
            print(json.dumps({"time": time.monotonic(), "batches": self.batches, "rates": rates}), file=file)


def resolve_locally(host, *args, original=socket.getaddrinfo, **kwargs):
    """Refuse all hosts but this machine, in case a library ignores the variables that switch off its telemetry."""
    if host not in LOCAL_HOSTS:
        raise socket.gaierror(socket.EAI_NONAME, f"make programs does not let a program reach {host}")
    return original(host, *args, **kwargs)


socket.getaddrinfo = resolve_locally
sys.meta_path.insert(0, Observer())
