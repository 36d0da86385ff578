"""Query a node on another machine through its status page."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import TYPE_CHECKING, Annotated
from urllib.parse import urlsplit

import typer

from adpsgd_cli.node.lookup import NodeSelector
from adpsgd_node.errors import AdpsgdError, ConfigError, WireError
from adpsgd_node.text import printable

if TYPE_CHECKING:  # imports protobuf, which only a running command needs
    from adpsgd_node.wire.admin import Status

ASK_TIMEOUT_S = 10.0
MAX_ANSWER_BYTES = 16 << 20
"""Most bytes read of an answer; the status of a run with 10,000 members is smaller."""

Url = Annotated[
    str | None,
    typer.Option("--url", metavar="URL", help="Status page of a node on another machine: http://gpu-a:8400."),
]
TokenFile = Annotated[
    Path | None,
    typer.Option("--http-token-file", metavar="FILE", help="With --url: file with the password of the status page."),
]


def remote_node(url: str | None, token_file: Path | None, selector: NodeSelector) -> RemoteNode | None:
    """Return the node that --url names; None without --url. Raises `ConfigError` if options contradict each other."""
    if url is None:
        if token_file is not None:
            raise ConfigError("--http-token-file is for a node on another machine: give the --url of that node too")
        return None
    if selector != NodeSelector():
        raise ConfigError("--url names one node already: leave out the node's name, --run and --socket")
    from adpsgd_node.daemon.config.credentials import read_token

    return RemoteNode(_check_url(url), read_token(token_file))


class RemoteNode:
    """A node on another machine, as its status page shows it."""

    def __init__(self, url: str, token: str) -> None:
        self.url = url
        """Without a slash at its end."""
        self._headers = {"Authorization": f"Bearer {token}"} if token else {}

    async def status(self) -> Status:
        """Return the node's status. Raises `AdpsgdError` when no node answers."""
        from adpsgd_node.daemon.status.status_json import from_json
        from adpsgd_node.wire.admin import OtherReleaseError

        answer = await self._get("/status")
        try:
            return from_json(json.loads(answer))
        except OtherReleaseError as error:
            raise AdpsgdError(
                f"{printable(str(error))}: open {self.url} in a browser, or install the node's release here"
            ) from None
        except (ValueError, RecursionError, WireError) as error:
            raise AdpsgdError(f"{self.url} is not a node's status page: correct --url ({error})") from None

    async def explanation(self) -> str:
        """Return what `explain` prints for that node. Raises `AdpsgdError` when no node answers."""
        return (await self._get("/explain")).decode("utf-8", "backslashreplace").strip()

    async def _get(self, page: str) -> bytes:
        """Return the content of a page of the node. Raises `AdpsgdError` that says what to do."""
        import aiohttp  # late: only --url needs it

        limit = aiohttp.ClientTimeout(total=ASK_TIMEOUT_S)
        try:
            async with (
                aiohttp.ClientSession(timeout=limit, headers=self._headers) as session,
                # A redirect could send the password to another server.
                session.get(self.url + page, allow_redirects=False) as response,
            ):
                if response.status != 200:
                    raise AdpsgdError(self._refusal(page, response.status))
                answer = b""
                async for part in response.content.iter_chunked(1 << 16):
                    answer += part
                    if len(answer) > MAX_ANSWER_BYTES:
                        raise AdpsgdError(
                            f"{self.url} is not a node's status page: correct --url ({page} has more than "
                            f"{MAX_ANSWER_BYTES >> 20} MiB)"
                        )
                return answer
        except TimeoutError:
            why = f"no answer within {ASK_TIMEOUT_S:g} s"
        except aiohttp.ClientConnectorError as error:
            number = error.os_error.errno
            why = os.strerror(number) if number else str(error.os_error)
        except (aiohttp.ClientError, ValueError) as error:
            why = str(error)
        raise AdpsgdError(
            f"cannot read {self.url}: {why}. Other machines can read a node's status page only if the node was started "
            "with --http 0.0.0.0:8400"
        )

    def _refusal(self, page: str, status: int) -> str:
        """Return the error text for an HTTP status that is not 200."""
        if status == 401:
            return f"{self.url} asks for a password: give the file that holds it with --http-token-file"
        return (
            f"{self.url} is probably not a node's status page: correct --url ({page} answers with HTTP status {status})"
        )


def _check_url(url: str) -> str:
    """Return the URL without a slash at its end, with http:// added if missing. Raises `ConfigError`."""
    full = url if "://" in url else f"http://{url}"
    try:
        parts = urlsplit(full)
        valid = parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:
        valid = False
    if not valid or parts.query or parts.fragment or not full.isprintable():
        raise ConfigError(f"--url {url!r}: expected the address of a node's status page, such as http://gpu-a:8400")
    return full.rstrip("/")
