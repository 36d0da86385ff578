"""Watch whether a training node averages with others, and log when it no longer does, why, and when it does again."""

from __future__ import annotations

import math

from adpsgd_node.core.exchange.frame import Outcome
from adpsgd_node.core.membership.member import Phase
from adpsgd_node.core.membership.swim import Swim
from adpsgd_node.daemon.exchange.exchange_statistics import LEAST_S, Failures
from adpsgd_node.daemon.exchange.gossip import GossipDriver
from adpsgd_node.daemon.node import DaemonNode
from adpsgd_node.model_buffer import TrainerState
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.text import duration, join_names, printable

ENDS = {
    Outcome.REFUSED: (
        "failed because the other node refused",
        "give all nodes the same script and options, and see the log of {peer}",
    ),
    Outcome.BROKEN: ("broke off", "see the log of {peer}, and check the connection to it with `adpsgd-node doctor`"),
    Outcome.PARTIAL: ("ended early", "see the log of {peer}"),
    Outcome.UNREACHABLE: (
        "got no connection",
        "open the port of {peer} in its firewall, or correct the --advertise address of {peer}",
    ),
    Outcome.DECLINED: ("found the other node busy", "lower --exchanges-per-step of the other nodes"),
}
"""How attempts failed, and what to do about it; the outcomes that say most about the cause come first."""
MAX_CAUSE_LENGTH = 200
"""Longest quote from a peer or the network."""
LONG_UPLOAD_S = 60.0
"""If sending the model takes longer than this at the bandwidth limit, the limit is named as the cause."""


class ExchangeWatch:
    """The exchanges of one node while it trains. Call `update` about every second."""

    def __init__(self, node: DaemonNode) -> None:
        self.problem = ""
        """Why no exchange succeeds; empty if some do, or none is needed."""
        self.slowdown = ""
        """Message when exchanges slow training more than allowed; else empty."""
        self._node = node
        self._log = EventLog("exchange")
        self._knew_others = False
        """Whether this node has ever known another one."""
        self._alone_since: float | None = None
        """Loop time since which this node has trained without neighbors; None: it has some, or does not train."""
        self._writes = 0
        """Number of chunks averaged up to the last successful exchange."""

    def update(self, now: float, gossip: GossipDriver, swim: Swim, *, averages: bool) -> None:
        """Check training and exchanges, and log changes.

        now: the event loop's time. averages: whether the algorithm has exchanges.
        """
        self._knew_others = self._knew_others or len(swim.members()) > 1
        self._log_change(self._find_problem(now, gossip, averages=averages))
        self._check_slowdown()

    def _find_problem(self, now: float, gossip: GossipDriver, *, averages: bool) -> str:
        """Return why no exchange succeeds; empty if some do, or none is needed."""
        node = self._node
        header = node.training.model_buffer.header if node.training.model_buffer is not None else None
        stepping = node.phase is Phase.TRAINING and node.trainer_state is TrainerState.STEPPING
        if header is None or not stepping or not averages:
            self._alone_since = None
            node.statistics.gap.update(now, 0, beside_others=False)
            return ""
        gap = node.statistics.gap
        if not gap.trained_s:  # an exchange has succeeded since the last call
            self._writes = self._written()
        gap.update(now, header.step, beside_others=bool(gossip.neighbors))
        if not gossip.neighbors:
            return self._alone_problem(now)
        self._alone_since = None
        if not gap.too_long(gossip.frequency.exchanges_per_step, self._averaged()):
            return ""
        return (
            f"no averaging with other nodes has succeeded for {duration(gap.trained_s)} of training: "
            f"{self._cause(gap.failures, gossip)}"
        )

    def _alone_problem(self, now: float) -> str:
        """Return the problem of a node that found no other at its seeds. Without seeds it is alone on purpose."""
        seeds = self._node.config.network.seeds
        if self._knew_others or not seeds:
            return ""
        self._alone_since = now if self._alone_since is None else self._alone_since
        if now - self._alone_since <= LEAST_S:
            return ""
        return (
            f"training alone, because no other node was found at --seeds {join_names(seeds)}; start the other nodes, "
            "or restart this node with the right addresses in --seeds"
        )

    def _cause(self, failures: dict[Outcome, Failures], gossip: GossipDriver) -> str:
        """Return the most likely cause, and what to do about it. failures: the failed attempts, by their outcome."""
        outcome = next((each for each in ENDS if each in failures), None)
        if blocked := gossip.blocked_neighbors:
            return (
                f"averaging with {join_names(blocked)} is paused, because one node refused the parameters that "
                "another node sent; the log names the node that sent these parameters: lower the learning rate of that "
                "node"
            )
        if outcome in (None, Outcome.DECLINED) and (held := self._held_back()):
            return held
        if outcome is None:
            names = join_names(gossip.neighbors)
            return f"no averaging with {names} was completed; check the connection with `adpsgd-node doctor`"
        count, last = failures[outcome].count, failures[outcome].last
        end, to_do = ENDS[outcome]
        attempts = "1 attempt" if count == 1 else f"{count} attempts"
        peer, cause = last.peer.name, last.why_failed
        why = f" ({printable(cause[:MAX_CAUSE_LENGTH])})" if cause else ""
        return f"{attempts} {end}, the last with {peer}{why}; {to_do.format(peer=peer)}"

    def _held_back(self) -> str:
        """Return which setting of this node leaves too little for exchanges; empty if none does."""
        node, model_buffer = self._node, self._node.training.model_buffer
        rate, config = node.upload_limit.bytes_per_s, node.config.exchange
        if rate and model_buffer and (upload_s := 4 * model_buffer.layout.elements / rate) > LONG_UPLOAD_S:
            return (
                f"sending the whole model takes up to {duration(upload_s)} with this --max-bandwidth; raise "
                "--max-bandwidth, or send less with --codec int4 or --exchange-fraction"
            )
        if math.isfinite(node.limiter.processors):
            if self._device_waits():
                return (
                    f"the GPU waits for copies of the model, and --max-slowdown {config.max_slowdown:g} holds "
                    "exchanges back; use larger batches, or raise --max-slowdown"
                )
            return (
                f"the script keeps the processors busy, and --max-slowdown {config.max_slowdown:g} leaves exchanges "
                f"only {100 * node.limiter.processors:.2g} % of one processor; end other programs on this machine, or "
                "raise --max-slowdown"
            )
        return ""

    def _device_waits(self) -> bool:
        """Return whether the waits of the script's device take more than half of what `--max-slowdown` allows."""
        return 100 * self._node.limiter.device_loss > self._node.config.exchange.max_slowdown / 2

    def _written(self) -> int:
        """Return how many chunks exchanges have averaged so far."""
        model_buffer = self._node.training.model_buffer
        return 0 if model_buffer is None else int(model_buffer.version.sum())

    def _averaged(self) -> float:
        """Return how much was averaged since the last successful exchange; 1 is the whole model."""
        model_buffer = self._node.training.model_buffer
        return 0.0 if model_buffer is None else max(0, self._written() - self._writes) / len(model_buffer.layout.chunks)

    def _log_change(self, problem: str) -> None:
        """Set `problem`, and log when one begins or ends."""
        if problem and not self.problem:
            self._log.warning(problem)
        elif self.problem and not problem:
            self._log.notice("averaging with other nodes works again")
        self.problem = problem

    def _check_slowdown(self) -> None:
        """Check whether exchanges slow training more than allowed, and log changes."""
        taken, allowed = 100 * self._node.limiter.slowdown, self._node.config.exchange.max_slowdown
        before, self.slowdown = self.slowdown, ""
        if taken:
            cause, fix = "", "more processors or larger batches"
            if self._device_waits():
                cause, fix = ", as the GPU waits for copies of the model", "larger batches or gradient accumulation"
            self.slowdown = (
                f"averaging with other nodes slows training by {taken:.2g} %, more than --max-slowdown "
                f"{allowed:g} allows{cause}; averaging less often would harm the model, so use {fix}"
            )
        if taken and not before:
            self._log.warning(self.slowdown)
        elif before and not taken:
            self._log.info(
                "no action needed: averaging with other nodes no longer slows training more than --max-slowdown allows"
            )
