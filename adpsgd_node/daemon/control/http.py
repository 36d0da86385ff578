"""Serve HTTP: `/metrics` for Prometheus, `/healthz` and `/readyz` for an orchestrator, the other pages for people."""

from __future__ import annotations

import asyncio
import base64
import functools
import hashlib
import hmac
import logging
import re
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import cache
from importlib.resources import files
from typing import Any

from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError
from aiohttp.log import server_logger

from adpsgd_node.daemon.control.hidden_paths import without_paths
from adpsgd_node.errors import BindError
from adpsgd_node.ids import Address
from adpsgd_node.net.acceptor import why_not_bound
from adpsgd_node.settings.address import is_ip_address, is_loopback, is_wildcard, split_address
from adpsgd_node.system.utf8 import as_utf8
from adpsgd_node.telemetry.log import EventLog, OncePer
from adpsgd_node.telemetry.metrics import CONTENT_TYPE

MAX_REQUEST_BYTES = 4096
"""Largest request body; no page needs one."""

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]

MAX_CONNECTIONS = 64
"""A further one replaces the oldest, so that probes always get through."""
REQUEST_S = 10.0
"""Time for a new connection to send its first request."""
KEEPALIVE_S = 75.0
LOG_AGAIN_S = 300.0
CLOSE_GRACE_S = 1.0
"""How long `close` waits for unfinished responses."""

_HEADERS = {
    "Cache-Control": "no-store",  # probes and browsers must not see old responses
    "X-Content-Type-Options": "nosniff",
    "Content-Security-Policy": "default-src 'none'; frame-ancestors 'none'",
    "Referrer-Policy": "no-referrer",
}
"""Headers of all responses, also of errors; the status page has its own Content-Security-Policy."""

_OPEN = frozenset({"/healthz", "/readyz"})
"""Paths that need no token, as an orchestrator's probes have none."""
_PROXY_HEADERS = ("Forwarded", "X-Forwarded-For", "X-Real-IP", "Via")
"""Headers by which a proxy on this machine shows that its client is elsewhere."""


@dataclass(frozen=True, slots=True)
class Page:
    """A static page without data of the run; its script requests all that it shows."""

    body: bytes
    policy: str
    """Content-Security-Policy: only the page's own script and style, and requests to this node only."""


@cache
def status_page() -> Page:
    """Return the status page that is part of this package."""
    text = files(__package__).joinpath("page.html").read_text("utf-8")
    policy = (
        "default-src 'none'",
        f"script-src {_digest(text, 'script')}",
        f"style-src {_digest(text, 'style')}",
        "connect-src 'self'",
        "img-src data:",  # the page's icon
        "base-uri 'none'",
        "form-action 'none'",
        "frame-ancestors 'none'",
        "require-trusted-types-for 'script'",
    )
    return Page(text.encode(), "; ".join(policy))


def _digest(text: str, element: str) -> str:
    """Return the hash source of the page's only element of this kind, as the policy needs it."""
    (content,) = re.findall(rf"<{element}>(.*?)</{element}>", text, re.DOTALL)
    return f"'sha256-{base64.b64encode(hashlib.sha256(content.encode()).digest()).decode()}'"


def page_url(served: Address, own: Address) -> str:
    """Return the URL of the status page. own: the node's advertised address, used if `served` is all interfaces."""
    host, _, port = served.rpartition(":")
    if is_wildcard(split_address(served)[0]):
        only_ipv4 = own.startswith("[") and not served.startswith("[")  # this server does not listen at `own` then
        host = "127.0.0.1" if only_ipv4 else own.rpartition(":")[0]
    return f"http://{host}:{port}/"


def who_reaches(address: Address) -> str:
    """Return a hint if only this machine can open the pages, and Prometheus elsewhere cannot; else an empty text."""
    host, port = split_address(address)
    if not is_loopback(host):
        return ""
    return (
        "status page and metrics can only be opened on this machine; to open them on other machines, too, start this "
        f"node again with --http 0.0.0.0:{port}"
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class HttpSources:
    """Functions that return the content of the pages. They are called in the event loop and must not block."""

    metrics: Callable[[], bytes]
    """The content of `/metrics`, from `Metrics.render`."""
    unready: Callable[[], str | None]
    """Why the node is not ready to serve the run; None if it is."""
    status: Callable[[], str]
    """The plain text of `/`, for clients that do not ask for HTML."""
    status_json: Callable[[], dict[str, object]]
    """The JSON object of `/status`."""
    history: Callable[[], dict[str, object]] = dict
    """The JSON object of `/history`."""
    explanation: Callable[[], str] = str
    """The plain text of `/explain`."""


class HttpServer:
    """The HTTP server of one daemon."""

    def __init__(self, host: str, port: int, sources: HttpSources, *, token: str = "") -> None:
        """`token`: the token that requests need in `Authorization: Bearer TOKEN`; empty: none."""
        self._host = host
        self._port = port
        self._sources = sources
        self._token = token
        self._checks_host = False
        """Whether the pages are protected by nothing but an address on loopback."""
        self._runner: web.AppRunner | None = None
        self._listener: asyncio.Server | None = None
        self._silent: dict[web.RequestHandler, asyncio.TimerHandle] = {}
        """Connections that have sent no request yet, each with the timer that closes it."""
        self._complaints = _Complaints()

    async def start(self) -> Address:
        """Start serving. Returns the bound address, with the port that was chosen for port 0. Raises `BindError`."""
        application = web.Application(client_max_size=MAX_REQUEST_BYTES, middlewares=[self._checked])
        application.on_response_prepare.append(_add_headers)
        application.router.add_get("/", self._status)
        application.router.add_get("/status", self._status_json)
        application.router.add_get("/history", self._history)
        application.router.add_get("/explain", self._explain)
        application.router.add_get("/metrics", self._metrics)
        application.router.add_get("/healthz", self._healthz)
        application.router.add_get("/readyz", self._readyz)
        runner = web.AppRunner(
            application,
            access_log=None,
            handle_signals=False,
            keepalive_timeout=KEEPALIVE_S,
            shutdown_timeout=CLOSE_GRACE_S,
        )
        server_logger.addFilter(self._complaints)
        await runner.setup()
        assert runner.server is not None, "`setup` has made it"
        connection = functools.partial(self._connection, runner.server)
        try:
            self._listener = await asyncio.get_running_loop().create_server(connection, self._host, self._port)
        except OSError as error:
            await runner.cleanup()
            raise _bind_error(self._host, self._port, error) from error
        self._runner = runner
        self._checks_host = not self._token and all(is_loopback(one.getsockname()[0]) for one in self._listener.sockets)
        return _address(self._host, self._listener.sockets[0].getsockname()[1])

    def _connection(self, server: web.Server) -> web.RequestHandler:
        """Return the protocol of a new connection, which is closed if it stays silent, or many others follow."""
        loop, new = asyncio.get_running_loop(), server()
        self._silent[new] = loop.call_later(REQUEST_S, self._drop, new)

        def drop_oldest() -> None:
            for each in [each for each in server.connections if each.transport is not None][:-MAX_CONNECTIONS]:
                self._drop(each)

        loop.call_later(0, drop_oldest)  # once the server lists the new one
        return new

    def _drop(self, connection: web.RequestHandler) -> None:
        self._heard(connection)
        connection.force_close()

    def _heard(self, connection: web.RequestHandler) -> None:
        if (timer := self._silent.pop(connection, None)) is not None:
            timer.cancel()

    async def close(self) -> None:
        """Stop serving; may be repeated."""
        server_logger.removeFilter(self._complaints)
        if self._listener is not None:
            self._listener.close()
        runner, self._runner = self._runner, None
        if runner is not None:
            await runner.cleanup()

    @web.middleware
    async def _checked(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Reject requests without the token. The status page needs none: it has no data, and asks for the token."""
        self._heard(request.protocol)
        if self._checks_host and not self._is_local_name(request.headers.get("Host", "")):
            return _text(
                "this node answers only requests for localhost or an IP address: let your proxy send `Host: "
                "localhost`, or start the node with --http-token-file\n",
                status=403,
            )
        if not (self._has_token(request) or request.path in _OPEN or _wants_page(request)):
            wanted = "wrong or missing token: send the text of --http-token-file as `Authorization: Bearer TOKEN`\n"
            return web.Response(text=wanted, status=401, headers={"WWW-Authenticate": "Bearer"})
        return await handler(request)

    def _is_local_name(self, header: str) -> bool:
        """Return whether a `Host` header has no name that a web page could point at loopback (DNS rebinding)."""
        host = re.sub(r":\d*$", "", header).strip("[]").lower().removesuffix(".")
        return host in ("", "localhost", self._host.lower()) or host.endswith(".localhost") or is_ip_address(host)

    def _has_token(self, request: web.Request) -> bool:
        """Return whether a request has the token, or none is needed."""
        scheme, _, given = request.headers.get("Authorization", "").partition(" ")
        right = hmac.compare_digest(given.strip().encode(errors="replace"), self._token.encode())
        return not self._token or (scheme.lower() == "bearer" and right)

    async def _metrics(self, _: web.Request) -> web.Response:
        return web.Response(body=self._sources.metrics(), headers={"Content-Type": CONTENT_TYPE})

    async def _healthz(self, _: web.Request) -> web.Response:
        # An answer at all shows that the event loop runs.
        return _text("ok\n")

    async def _readyz(self, request: web.Request) -> web.Response:
        if (reason := self._sources.unready()) is None:
            return _text("ready\n")
        return _text(
            f"not ready: {_for_client(request, reason)}\n" if self._has_token(request) else "not ready\n", status=503
        )

    async def _status(self, request: web.Request) -> web.Response:
        if not _wants_page(request):
            response = _text(_for_client(request, self._sources.status()))
        else:
            page = status_page()
            response = web.Response(body=page.body, content_type="text/html", charset="utf-8")
            response.headers["Content-Security-Policy"] = page.policy
        response.headers["Vary"] = "Accept"
        return response

    async def _status_json(self, request: web.Request) -> web.Response:
        return web.json_response(_for_client(request, self._sources.status_json()))

    async def _history(self, _: web.Request) -> web.Response:
        return web.json_response(self._sources.history())

    async def _explain(self, request: web.Request) -> web.Response:
        return _text(f"{_for_client(request, self._sources.explanation())}\n")


class _Complaints(logging.Filter):
    """Logs a request that is not HTTP in one line instead of a traceback: mostly a node that has this port as seed."""

    def __init__(self) -> None:
        super().__init__()
        self._log = EventLog("http")
        self._once = OncePer(LOG_AGAIN_S)

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether the record is logged as it is; a request that is not HTTP is logged here instead."""
        error = record.exc_info[1] if record.exc_info else None
        if not isinstance(error, HttpProcessingError):
            return True
        if self._once.due("request", record.created):
            self._log.notice(
                "the port of this node's status page got a request that is not HTTP. If another node cannot join this "
                "run, correct --seeds of the other node: give the port of this node's --listen, not the port of the "
                "status page"
            )
        return False


def _for_client(request: web.Request, content: object) -> Any:
    """Return a text or a JSON object as this client may see it: only one on this machine gets paths."""
    is_local = is_loopback(request.remote or "") and not any(name in request.headers for name in _PROXY_HEADERS)
    return content if is_local else without_paths(content)


def _text(text: str, status: int = 200) -> web.Response:
    return web.Response(text=as_utf8(text), status=status)


def _wants_page(request: web.Request) -> bool:
    """Return whether a browser asks for `/`; curl and similar programs accept any type, and get text."""
    return request.path == "/" and "text/html" in request.headers.get("Accept", "").lower()


async def _add_headers(_: web.Request, response: web.StreamResponse) -> None:
    for name, value in _HEADERS.items():
        response.headers.setdefault(name, value)
    response.headers.pop("Server", None)  # do not reveal the versions of Python and aiohttp


def _address(host: str, port: int) -> Address:
    return Address(f"[{host}]:{port}" if ":" in host else f"{host}:{port}")


def _bind_error(host: str, port: int, error: OSError) -> BindError:
    return BindError(
        f"cannot serve the status page on {_address(host, port)}: {why_not_bound(error)}; choose another "
        "address with --http HOST:PORT (with port 0, this node picks a free port)"
    )
