"""Run a node that reports a problem after 3 s without an exchange, and whose own exchanges can be made to fail.

`nodes.start(..., program=[FAILING], environment={"EXCHANGES": WAY})`; without a way, exchanges work. They also work
again once there is a file `mended` in the node's folder.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from adpsgd_cli.main import main
from adpsgd_node.core.exchange.frame import Decline, DeclineReason
from adpsgd_node.daemon.exchange import exchange_statistics
from adpsgd_node.daemon.exchange.exchange_io import ExchangeIO
from adpsgd_node.daemon.status import exchange_watch
from adpsgd_node.errors import UnreachableError
from adpsgd_node.net.grpc_transport import GrpcTransport
from adpsgd_node.net.transport import Stream, StreamMethod

FAILING = __file__
WAYS = ("refuse", "break", "reach nobody")

_decline, _converse, _open = ExchangeIO._reason_to_decline, ExchangeIO.converse, GrpcTransport.open


def fails(way: str) -> bool:
    return os.environ.get("EXCHANGES") == way and not Path("mended").exists()


def decline(engine: ExchangeIO, *asked: Any) -> Decline | None:
    return Decline(DeclineReason.SCHEMA, "another model") if fails("refuse") else _decline(engine, *asked)


async def converse(engine: ExchangeIO, stream: Stream) -> None:
    if fails("break"):
        raise RuntimeError("a defect of this node")
    await _converse(engine, stream)


async def open_(transport: GrpcTransport, peer: Any, method: StreamMethod, **options: Any) -> Stream:
    if fails("reach nobody") and method is StreamMethod.EXCHANGE:
        raise UnreachableError("no route to host")
    return await _open(transport, peer, method, **options)


if __name__ == "__main__":
    exchange_statistics.LEAST_S = exchange_watch.LEAST_S = 3.0
    ExchangeIO._reason_to_decline = decline  # type: ignore[method-assign]
    ExchangeIO.converse = converse  # type: ignore[method-assign]
    GrpcTransport.open = open_  # type: ignore[method-assign, assignment]
    main()
