"""End a node that cannot join its run."""

from __future__ import annotations

from adpsgd_node.core.membership.member import Phase
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.daemon.node import DaemonNode
from adpsgd_node.daemon.problem_advice import MAY_HAVE_FINISHED
from adpsgd_node.daemon.run.next_commands import continue_command
from adpsgd_node.daemon.status.last_line import MAX_END_LENGTH
from adpsgd_node.errors import JoinError
from adpsgd_node.telemetry.log import EventLog

LAST_SEEN_AFTER_S = 60.0
"""After searching for its run this long, a node logs what it last knew of it, and how to take it over. Machines
that restart together find each other sooner."""


async def watch_join(node: DaemonNode, config: NodeConfig) -> None:
    """End this node if it has not joined its run after `--join-timeout` (0: no limit).

    Logs before that, and says in the error, what this node last knew of the run.
    """
    timeout_s = config.network.join_timeout_s
    early_s = min(LAST_SEEN_AFTER_S, timeout_s) if timeout_s else LAST_SEEN_AFTER_S
    if await node.watch.until(lambda: node.phase is not Phase.JOINING, early_s):
        return
    if node.run_store.awaits_reset:  # that wait has its own limit and error
        return
    last_seen = node.run_store.last_seen(continue_command(config, node.run_store.key_file))
    if last_seen and early_s != timeout_s and not node.session.membership.waits_for_user:
        EventLog("app", max_length=MAX_END_LENGTH).warning(f"no node of run {node.run_id} answers{last_seen}")
    joined = await node.watch.until(lambda: node.phase is not Phase.JOINING, timeout_s - early_s if timeout_s else None)
    if not joined and not node.session.membership.waits_for_user:
        seeds = node.session.membership.shut_out or ", ".join(config.network.seeds)
        node.fail(
            JoinError(
                f"this node could not join the run within {timeout_s:g} s (--join-timeout), because no node at "
                f"--seeds accepted this node ({seeds}). Check that a node of the run listens at one of these "
                f"addresses, and that this machine can connect to that address; then start this node again"
                f"{last_seen or f'. {MAY_HAVE_FINISHED}'}"
            )
        )
