"""Ask name servers for an SRV record (RFC 2782), as the system's own resolver cannot look one up.

dnspython completes a name from the search list of resolv.conf(5), as the system does for addresses.
"""

from __future__ import annotations

import dns.asyncresolver
import dns.exception
import dns.name
import dns.resolver

from adpsgd_node.errors import UnreachableError

SEARCH_TIMEOUT_S = 15.0
"""Longest time for a whole search. A silent name server costs 2 s for each name, before the next server is asked."""


async def service_targets(name: str, resolver: dns.asyncresolver.Resolver | None = None) -> list[tuple[str, int]]:
    """Return host and port of each target, lowest priority first. Raises `UnreachableError`.

    A host ends in a dot where the system would otherwise look for it under the search list first.
    """
    try:
        resolver = resolver or dns.asyncresolver.Resolver()
        answer = await resolver.resolve(name, "SRV", search=True, lifetime=SEARCH_TIMEOUT_S)
    except dns.resolver.NXDOMAIN:
        raise UnreachableError("no such name") from None
    except dns.resolver.NoAnswer as error:
        # The search ends at the first name that exists, as all names do in a domain with a wildcard.
        asked = error.kwargs["response"].question[0].name
        raise UnreachableError(
            f"{asked} has no SRV record; if another name is meant, write that name in full, with a final dot"
        ) from None
    except dns.exception.Timeout:
        raise UnreachableError("no name server answers") from None
    except (dns.exception.DNSException, OSError) as error:
        raise UnreachableError(str(error) or type(error).__name__) from None
    records = sorted(answer, key=lambda record: (record.priority, -record.weight))
    served = [record for record in records if record.target != dns.name.root and record.port]
    return [(_dialable_name(record.target, resolver), record.port) for record in served]


def _dialable_name(target: dns.name.Name, resolver: dns.asyncresolver.Resolver) -> str:
    """Return a host name that the system looks up as it is, with a final dot only if that needs one."""
    dots = len(target.relativize(dns.name.root)) - 1
    is_searched_first = dots < (1 if resolver.ndots is None else resolver.ndots)
    return target.to_text(omit_final_dot=not is_searched_first)
