"""Estimate how often a node will average over a measured link, and compare that with what is known to be enough."""

from __future__ import annotations

import math

from adpsgd_cli.doctor.finding import CheckResult, Severity
from adpsgd_node.core.algorithms.ad_psgd import pause_after_s
from adpsgd_node.core.exchange.encoding import CODINGS, EncodingChooser
from adpsgd_node.daemon.config.settings import NodeConfig, PairingName
from adpsgd_node.ids import NodeId
from adpsgd_node.text import measured_duration

SIZING = "worth it"
ENOUGH_STEPS = 1.0
"""Averaging once in so many steps was enough in "Fine-tuning a language model" of docs/performance.md. In "Time to a
loss", the slow network allows about half of that, and the model needs more samples."""
ROUND_TRIPS = 2
"""Of an exchange, besides the time of its bytes."""


def check_sizing(
    config: NodeConfig, elements: int, bytes_per_s: float, round_trip_s: float, step_s: float | None
) -> CheckResult:
    """Return how often this node would average with AD-PSGD if all nodes had its link, in both directions.

    elements: values in the model. step_s: seconds of a training step; None: not known.
    """
    exchange = config.exchange
    # Most nodes answer as many exchanges as they start, and both kinds share the link.
    roles = 1 if config.network.outbound_only or exchange.pairing is PairingName.BIPARTITE else 2
    seconds = _exchange_s(config, elements, min(bytes_per_s, exchange.max_bandwidth or math.inf) / roles, round_trip_s)
    models = roles * exchange.exchange_fraction  # averaged for each exchange that this node starts
    link_s, least_steps = (seconds + pause_after_s(seconds)) / models, 1 / (exchange.exchanges_per_step * models)
    steps = max(least_steps, link_s / step_s if step_s else 0.0)
    if step_s:
        often = "in every step" if steps <= 1 else f"every {steps:.{1 if steps < 10 else 0}f} steps"
        fact = f"with steps of {measured_duration(step_s)}, this node would average its model {often}"
    else:
        fact = f"this link lets the node average its model every {measured_duration(link_s)}"
    fact += f"; all-reduce would send for {measured_duration(4 * elements / bytes_per_s)} or more in each step. "
    fact += "Averaging once per step was enough in our measurements"
    fixes = []
    if least_steps > ENOUGH_STEPS:
        fixes.append("raise --exchanges-per-step or --exchange-fraction")
    if step_s and link_s / step_s > ENOUGH_STEPS:
        fixes.append(
            f"make a step last {measured_duration(link_s / ENOUGH_STEPS)} with larger batches or gradient "
            "accumulation, or train fewer parameters, as with LoRA"
        )
    if fixes:
        return CheckResult(SIZING, Severity.UNKNOWN, f"{fact}; less is not known to be", ", and ".join(fixes))
    if not step_s:
        return CheckResult(SIZING, Severity.HINT, fact, "give doctor the time of a training step with --step-time")
    return CheckResult(SIZING, Severity.FINE, fact)


def _exchange_s(config: NodeConfig, elements: int, bytes_per_s: float, round_trip_s: float) -> float:
    """Return the seconds of an exchange, once the node has tried each encoding and chosen one."""
    exchange = config.exchange
    chooser, peer = EncodingChooser(exchange.codec), NodeId(config.name, 0)
    for _ in CODINGS:
        coding = chooser.choose(peer, elements)
        # clipped exchanges send no quantized values
        value_bytes = coding.whole_bytes if exchange.clip_exchange else coding.value_bytes
        seconds = ROUND_TRIPS * round_trip_s + value_bytes * elements * exchange.exchange_fraction / bytes_per_s
        chooser.measured(peer, coding, seconds)
    return seconds
