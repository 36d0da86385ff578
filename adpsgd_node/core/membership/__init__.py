"""Detect which nodes take part in the run and which have gone, with the SWIM protocol as a pure state machine.

Each node pings one member after another. A member that does not answer becomes a *suspect*, and is declared dead unless
it refutes the suspicion in time by raising its *incarnation* number. Such updates spread as gossip on the packets, so
there is no coordinator.

`swim.Swim` is the entry point. It takes the events and returns the effects that `event` defines, and it keeps all
timers in one `schedule`. It passes the work on to these parts:

- `join` finds the run through the seeds, and decides whether to admit other nodes.
- `probe` pings members. `monitor` watches the outbound-only members, which cannot be pinged.
- `roster` holds what this node believes, in a `table` of members, and queues the updates to pass on.
- `sync` sends urgent updates at once, and compares whole member lists to repair what gossip has lost.
- `health` slows the timers while this node or the network is slow, so that live members are not declared dead.
- `contact` remembers when each member was last heard.

`member` defines which of two beliefs about a member wins, `packet` the messages, and `config` the times and limits.
"""

from adpsgd_node.core.membership.config import PRESETS, MembershipConfig, membership_preset
from adpsgd_node.core.membership.member import Member, MemberState, Phase
from adpsgd_node.core.membership.packet import JoinRequest, JoinResponse, Packet, Refusal, RefusalReason
from adpsgd_node.core.membership.roster import Identity
from adpsgd_node.core.membership.swim import Swim

__all__ = [
    "PRESETS",
    "Identity",
    "JoinRequest",
    "JoinResponse",
    "Member",
    "MemberState",
    "MembershipConfig",
    "Packet",
    "Phase",
    "Refusal",
    "RefusalReason",
    "Swim",
    "membership_preset",
]
