"""Connect this trainer to the trainers of all other nodes through torch.distributed, and sum tensors with them.

The trainers find each other through a key-value store that the trainer of rank 0 serves. A *rank* here is a node's
number among all nodes. NCCL is used if every trainer has its own GPU, else gloo. A trainer that fails while they
connect reports its error through the store, so that the others can stop and name the cause (`FailureReports`).

Every wait for other trainers is divided into short ones, to notice when the daemon is gone or reports that another node
is gone. During a long wait, `header.waiting` tells the daemon to check for lost nodes.
"""

from __future__ import annotations

import contextlib
import ctypes
import datetime
import queue
import socket
import threading
import time
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist

from adpsgd_node.config import keep_process_on_nccl_error
from adpsgd_node.errors import AdpsgdError, PeerLostError, TrainerError, WireError
from adpsgd_node.model_buffer.header import Header
from adpsgd_node.settings.address import split_address
from adpsgd_node.text import printable
from adpsgd_node.trainer.link import DaemonLink
from adpsgd_node.trainer.reporting.warning import warn
from adpsgd_node.wire.limits import MAX_TOTAL
from adpsgd_node.wire.trainer import Go

POLL_INTERVAL_S = 0.2
"""Interval at which a wait checks for messages of the daemon, in seconds."""
MEET_LIMIT_S = 60.0
"""Most seconds that the trainers may take to connect to each other; all of them are running by then."""
STALL_LIMIT_S = 1800.0
"""Most seconds that other nodes may take for a step, as in torch: one may evaluate or write a file meanwhile."""
NEWS_LIMIT_S = 60.0
"""Most seconds to wait for the daemon to report which node is gone after a connection has broken."""
POLL_S = 5e-5
"""Seconds between two checks whether a sum on a GPU is complete: NCCL has no wait with a timeout."""
MAX_TOLD_BYTES = 128
"""Most bytes that are used of a value that another trainer has put into the store."""

_CPU = "cpu"
"""Sent instead of a GPU's UUID by a trainer without a GPU that NCCL can use; then no trainer uses NCCL."""

MAX_REASON_BYTES = 2000
"""Longest failure report; the rest is cut."""
HEARD_LIMIT_S = 10.0
"""Most seconds to wait until all trainers have read a failure report. A trainer may still be connecting."""

_KEY = "failed"
"""Key of the failure report, whose value is the rank of the trainer that failed and the reason. It is set to an empty
value once all trainers are connected."""
_HEARD = "heard {}"
"""Key that the trainer of a rank sets when it has read the report."""
_STACK = "Exception raised from"
"""Start of the C++ stack trace in the texts of torch's errors."""
_OF_CONNECTION = ("gloo/transport", "connection", "timed out")
"""Substrings of the message of a `RuntimeError`, such as gloo's, that mean that a peer is gone or does not answer."""
_OF_THIS_RANK = ("ncclinvalid", "ncclunhandledcudaerror", "ncclinternalerror")
"""Substrings of the messages of NCCL errors that this process caused. All other NCCL errors may come from a peer."""


def listen(host: str) -> socket.socket:
    """Open a port for the other trainers, used if this one gets rank 0.

    Listens on all interfaces if `host` is not an address of this machine.
    """
    with contextlib.suppress(OSError):  # `host` is not an address of this machine, or cannot be resolved here
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        return socket.create_server((host, 0), family=family, backlog=socket.SOMAXCONN)
    return socket.create_server(("", 0), backlog=socket.SOMAXCONN)


class TrainerGroup:
    """The group of the trainers of all nodes, including this one."""

    def __init__(
        self, go: Go, host: str, device: torch.device, batch_size: int, header: Header, link: DaemonLink
    ) -> None:
        """Prepare the group; `connect` makes the connections.

        go: the daemon's message with the number of nodes, this node's rank, and the address of the store.
        host: the address on which this trainer listens.
        device: the device of this trainer's gradients.
        batch_size: this trainer's samples per step.
        """
        self.size = go.world_size
        self.rank = go.rank
        self.keeps_own = go.keeps_own
        """Whether each node keeps its node-local buffers instead of averaging them."""
        self.batch_size = batch_size
        self.device = torch.device("cpu")
        """Device on which sums are computed."""
        self.begun_at = (0, 0)
        """Steps and samples of the run when the trainers connected; the same on all nodes."""
        self.waited_s = 0.0
        """Seconds spent waiting so far."""
        self._go = go
        self._host = host
        self._header = header
        self._link = link
        self._model_device = device
        self._group: Any = None
        self._sums_under_way: list[Any] = []

    def connect(self, listener: socket.socket) -> None:
        """Connect to all other trainers. Takes ownership of `listener`.

        Raises `TrainerError` for a failure here, `PeerLostError` for one in another trainer, or the daemon's error.
        """
        outcomes: queue.SimpleQueue[BaseException | None] = queue.SimpleQueue()

        def connect() -> None:
            try:
                self._group = self._connect(listener, outcomes.put)
                outcomes.put(None)
            except Exception as error:  # passed to the thread that waits for it
                outcomes.put(error)

        # Connecting blocks in C++ and cannot be interrupted: in a daemon thread it holds up nothing, not even exit.
        self._header.waiting = 1
        try:
            threading.Thread(target=connect, name="allreduce rendezvous", daemon=True).start()
            error = self._wait_for_outcome(outcomes)
        finally:
            self._header.waiting = 0
        if error is None:
            return
        if isinstance(error, AdpsgdError):
            raise error
        raise self._explain_error(error) from error

    def start_sum(self, flat: torch.Tensor) -> Any:
        """Start replacing `flat` by its sum over all nodes; returns a handle for `finish`."""
        try:
            work = self._group.allreduce([flat])
        except RuntimeError as error:
            raise self._explain_error(error) from error
        self._sums_under_way.append(work)
        return work

    def finish(self, work: Any) -> None:
        """Wait until a sum is complete. Raises `PeerLostError`, `TrainerError`, or the error that the daemon sends."""
        began = time.perf_counter()
        look_at = began + POLL_INTERVAL_S
        try:
            while not work.is_completed():
                self._wait_a_little(work)
                if time.perf_counter() >= look_at:
                    look_at = time.perf_counter() + POLL_INTERVAL_S
                    self._header.waiting = 1
                    self._link.check()
            work.wait()  # raises if it has failed
        except RuntimeError as error:
            raise self._explain_error(error) from error
        finally:
            self._header.waiting = 0
            self.waited_s += time.perf_counter() - began
        self._sums_under_way.remove(work)

    def close(self) -> None:
        """Disconnect from the other trainers; may be called again. Sums in progress are abandoned with their memory."""
        group, self._group = self._group, None
        if group is None:
            return
        pending = not all(work.is_completed() for work in self._sums_under_way)
        self._sums_under_way.clear()
        if self.device.type != "cpu" and hasattr(group, "abort"):
            group.abort()
        elif pending:
            # The group's destructor would wait for the pending sums, without limit if other nodes hang: a reference
            # that is never released keeps it from running.
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(group))

    def _wait_a_little(self, work: Any) -> None:
        """Wait until a sum is complete, for `POLL_INTERVAL_S` at most."""
        if self.device.type != "cpu":
            time.sleep(POLL_S)  # NCCL has no wait with a timeout
            return
        with contextlib.suppress(RuntimeError):  # timed out or failed: `is_completed` tells which
            work.wait(datetime.timedelta(seconds=POLL_INTERVAL_S))

    def _wait_for_outcome(self, outcomes: queue.SimpleQueue[BaseException | None]) -> BaseException | None:
        """Return the error with which connecting ended, or None for success. Raises an error that the daemon sends."""
        while True:
            with contextlib.suppress(queue.Empty):  # not yet
                return outcomes.get(timeout=POLL_INTERVAL_S)
            self._link.check()

    def _connect(self, listener: socket.socket, on_failure: Callable[[PeerLostError], None]) -> Any:
        """Return the process group of all trainers. `on_failure` is called with the error if another trainer fails."""
        store = self._store(listener)
        alarm = FailureReports(self.rank, self.size, self._host, self._stop_waiting)
        alarm.listen(self._client(), on_failure)
        try:
            group = self._group_in(store)
        except Exception as error:
            if not is_connection_error(error):
                alarm.tell(store, error)
            raise
        alarm.end(store)
        return group

    def _stop_waiting(self) -> None:
        """Clear the waiting flag, so that the daemon reports no lost peer: the cause is already known."""
        self._header.waiting = 0

    def _group_in(self, store: Any) -> Any:
        """Return the process group: of NCCL if every trainer has a GPU of its own, else of gloo."""
        devices = self._compare(store)
        if _CPU in devices or len(set(devices)) < self.size or not dist.is_nccl_available():
            group = self._gloo(store)
        else:
            self.device = self._model_device
            group = self._nccl(store)
        one = torch.zeros(1, dtype=torch.float32, device=self.device)
        group.allreduce([one]).wait()  # NCCL connects only with its first sum
        return group

    def _compare(self, store: Any) -> list[str]:
        """Exchange GPU names with the other trainers, and read the run's progress.

        Returns the GPU names of all trainers, by rank.
        """
        if self.rank == 0:
            store.set("run", f"{self._header.global_steps} {self._header.global_samples}")
        store.set(f"rank {self.rank}", name_gpu(self._model_device) or _CPU)
        told = [store.get(f"rank {rank}")[:MAX_TOLD_BYTES].decode(errors="replace") for rank in range(self.size)]
        steps, _, samples = store.get("run")[:MAX_TOLD_BYTES].decode(errors="replace").partition(" ")
        self.begun_at = _count(steps), _count(samples)
        return told

    def _store(self, listener: socket.socket) -> Any:
        """Return the key-value store through which trainers find each other; rank 0 serves it."""
        if self.rank == 0:
            options = {"is_master": True, "master_listen_fd": listener.detach()}
            try:
                return self._client(**options)
            except NotImplementedError:  # the default server of torch 2.4 cannot take over a listening socket
                return self._client(**options, use_libuv=False)
        listener.close()
        return self._client()

    def _client(self, **options: Any) -> Any:
        """Return a new connection to the store."""
        host, port = split_address(self._go.rendezvous)
        return torch.distributed.TCPStore(  # type: ignore[attr-defined] # documented, but not in its types
            host,
            port,
            self.size,
            timeout=datetime.timedelta(seconds=MEET_LIMIT_S),
            wait_for_workers=False,
            **options,
        )

    def _gloo(self, store: Any) -> Any:
        """Return a process group that sums on the CPU."""
        options = dist.ProcessGroupGloo._Options()  # type: ignore[attr-defined]
        options._timeout = datetime.timedelta(seconds=STALL_LIMIT_S)
        try:
            device = dist.ProcessGroupGloo.create_device(hostname=self._host)
        except RuntimeError:  # behind address translation, the host is no address of this machine
            device = dist.ProcessGroupGloo.create_default_device()
        options._devices = [device]
        return dist.ProcessGroupGloo(store, self.rank, self.size, options)

    def _nccl(self, store: Any) -> Any:
        """Return a process group that sums on the GPUs."""
        keep_process_on_nccl_error()
        options = dist.ProcessGroupNCCL.Options()
        options._timeout = datetime.timedelta(seconds=STALL_LIMIT_S)
        # In torch 2.16, `ProcessGroupNCCL` is a class that binds a GPU when it is created. It is given the device, as
        # torch would otherwise choose a GPU by the rank.
        binds = dist.ProcessGroupNCCL is getattr(dist, "ProcessGroupNCCL2", None)
        return dist.ProcessGroupNCCL(store, self.rank, self.size, options, *[self.device] * binds)

    def _explain_error(self, error: BaseException) -> AdpsgdError:
        """Return the error to raise in place of an error of torch.

        After a broken connection, this waits up to `NEWS_LIMIT_S` for the daemon's error, which names the lost node.
        """
        if not is_connection_error(error):
            kind = type(error).__name__
            return TrainerError(
                f"this node cannot average gradients with the other nodes: {kind}: {error}. Correct this error, and "
                "start all nodes again"
            )
        self._header.waiting = 1
        until = time.monotonic() + NEWS_LIMIT_S
        try:
            while time.monotonic() < until:
                self._link.check()
                time.sleep(POLL_INTERVAL_S / 2)  # the daemon may not know yet which node is gone
        except AdpsgdError as known:
            return known
        finally:
            self._header.waiting = 0
        return PeerLostError(
            "this node has lost its connection to another node, and --algorithm allreduce cannot train without all "
            f"nodes: start all nodes again. Training then continues from the newest checkpoint ({error})"
        )


def _count(text: str) -> int:
    """Parse a number that another trainer has sent. Raises `WireError` unless it is from 0 to `MAX_TOTAL`."""
    if not (text.isascii() and text.isdecimal() and int(text) <= MAX_TOTAL):
        raise WireError(f"another node's script sent {text!r} instead of a number")
    return int(text)


def name_gpu(device: torch.device) -> str:
    """Return the UUID of a GPU, as torch writes it; empty if `device` is no GPU, or NCCL cannot use it.

    NCCL identifies GPUs by PCI address and accepts one rank for each, so two MIG instances of one GPU cannot both join.
    """
    if device.type != "cuda":
        return ""
    properties = torch.cuda.get_device_properties(device)
    if " MIG " in properties.name:  # as in "NVIDIA A100-SXM4-40GB MIG 1g.5gb"
        return ""
    if hasattr(properties, "uuid"):
        return str(properties.uuid)
    warn(
        "gradients are averaged on the CPU (gloo), which is slower than on the GPU (NCCL), as PyTorch "
        f"{torch.__version__} cannot identify {device}: install PyTorch 2.5 or later"
    )
    return ""


def is_connection_error(error: BaseException) -> bool:
    """Return whether an error may mean that another trainer is gone, rather than a failure of this one."""
    if isinstance(error, OSError | dist.DistNetworkError | dist.DistStoreError):
        return True
    text = str(error).lower()
    if isinstance(error, dist.DistBackendError):
        return not any(mark in text for mark in _OF_THIS_RANK)
    return isinstance(error, RuntimeError) and any(mark in text for mark in _OF_CONNECTION)


class FailureReports:
    """Tells all trainers when one of them fails while they connect, through the store with which they connect.

    Each trainer has one instance.
    """

    def __init__(self, rank: int, size: int, host: str, on_known: Callable[[], None]) -> None:
        """Prepare the reports of the trainer with this rank, among `size` trainers.

        on_known: called once this trainer knows of a failure, before any trainer ends because of it. Any thread may
            make that call.
        """
        self._on_known = on_known
        self._rank = rank
        self._size = size
        self._host = host

    def listen(self, store: Any, on_failure: Callable[[PeerLostError], None]) -> None:
        """Start a thread that calls `on_failure` if another trainer reports a failure.

        store: a separate connection to the store, as a connection with a pending wait takes no further request.
        """

        def wait() -> None:
            with contextlib.suppress(RuntimeError):  # the store is gone with its trainer: the daemon notices that
                rank, _, told = store.get(_KEY)[:MAX_REASON_BYTES].decode(errors="replace").partition(" ")
                if told:
                    self._on_known()
                store.set(_HEARD.format(self._rank), "")
                if told and rank != str(self._rank):
                    if self._rank == 0:
                        self._wait_for_all(store)  # the store ends with this process
                    advice = "Correct that script, and start all nodes again"
                    on_failure(PeerLostError(f"training cannot start on any node, because {printable(told)}. {advice}"))

        threading.Thread(target=wait, name="allreduce alarm", daemon=True).start()

    def tell(self, store: Any, error: BaseException) -> None:
        """Report to the others why this trainer failed, and wait until they know."""
        self._on_known()
        why = " ".join(str(error).partition(_STACK)[0].split())
        reason = f"{self._rank} the training script at {self._host} failed with {type(error).__name__}: {why}"
        with contextlib.suppress(RuntimeError):  # the store is gone: no other trainer can be reached
            store.set(_KEY, reason.encode(errors="replace")[:MAX_REASON_BYTES].decode(errors="ignore"))
        self._wait_for_all(store)

    def end(self, store: Any) -> None:
        """End the thread of `listen` in all trainers with an empty report, as all are connected."""
        with contextlib.suppress(RuntimeError):  # the store is gone, which has ended `listen`, too
            store.set(_KEY, "")

    def _wait_for_all(self, store: Any) -> None:
        """Wait until all trainers have read the report, for `HEARD_LIMIT_S` at most."""
        with contextlib.suppress(RuntimeError):  # the wait timed out, or the store is gone
            store.wait([_HEARD.format(rank) for rank in range(self._size)], datetime.timedelta(seconds=HEARD_LIMIT_S))
