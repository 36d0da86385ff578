"""Advice for each problem of a node, the same wherever the problem is shown."""

from __future__ import annotations

from adpsgd_node.telemetry.node_state import Problem

NOT_FINITE_ADVICE = "lower the learning rate or fix the data, then restart this node"
"""Advice for a node whose loss or parameters are not finite."""
MAY_HAVE_FINISHED = "The run may also have finished: its model is then in the output folders of its machines"
"""For a node that finds nobody: nodes end with their run, so a finished run looks like one that cannot be reached."""
_TAKES_OVER = "it continues from the other nodes' model"
_REPLACE = (
    "replace the key or certificate files with valid ones of this run; the node reads them again at once, without a "
    "restart"
)

_REMEDIES: dict[str, str] = {
    Problem.ENDING: "fix this cause and restart this node",
    Problem.SEEDS: (
        "start a node at one of these addresses or correct --seeds; `adpsgd-node doctor` with the options of this node "
        f"checks each address. {MAY_HAVE_FINISHED}"
    ),
    Problem.NOT_FINITE: f"{NOT_FINITE_ADVICE}: {_TAKES_OVER}",
    Problem.STALLED: (
        "read the log of this node: it shows where the script is stuck, or how to resume a stopped process; a script "
        'that uses the node object can wrap long work without steps in `with node.busy("validation"):`'
    ),
    Problem.UNREACHABLE: (
        "give --advertise an address that leads to this node and open its port in the firewall; if nothing can connect "
        "to it, use --outbound-only. `adpsgd-node doctor` on its machine asks another node to try the connection"
    ),
    Problem.REFUSED: f"lower the learning rate and restart this node, not only its script: {_TAKES_OVER}",
    Problem.CREDENTIALS: _REPLACE,
    Problem.CERTIFICATE: _REPLACE,
}


def not_finite_advice(gain: float) -> str:
    """Return the advice for a node whose model has diverged. gain: the run's gain shortly before."""
    if round(gain, 2) <= 1:
        return NOT_FINITE_ADVICE
    return (
        f"restart this node. The gain was {gain:.3g} shortly before, so the nodes made larger steps than the script "
        "makes on one machine. If the script trains well there, start a new run with --no-adascale; if not, lower the "
        "learning rate or fix the data"
    )


def remedy(problem: str, node: str = "this node") -> str:
    """Return what to do about a problem of `node`; empty if the problem's message says it, or if it is not known."""
    return _REMEDIES.get(problem, "").replace("this node", node)
