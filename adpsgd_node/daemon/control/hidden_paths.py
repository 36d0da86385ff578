"""Remove the paths of files and folders from what the HTTP server sends to other machines.

Paths show the names of users and projects. They occur inside sentences, also in those that other nodes and the
operating system have written, so they are found by their form.
"""

from __future__ import annotations

import re
from typing import Any

HIDDEN = "[hidden path]"

_WORD = r"""[^\s'"`,;()]"""
_PATH = re.compile(
    rf"""
    (?<=['"`]) (?:~|\.\.?)? / [^'"`\n]+ (?=['"`])               # in quotes, as in an OSError
    | (?<![\w/.~)\]]) (?!(?<=:)//) (?:~|\.\.?)? / {_WORD}+      # from the root, the home or the working folder,
      (?: (?<![.:]) (?:\ [^\s'"`,;:/]+){{0,3}} \ [^\s'"`,;:/]+ / {_WORD}* )*  # perhaps with blanks in a folder's name
      (?<![.:])
    | (?<![\w/.:@+-]) [\w.@+-]+ (?: (?:/[\w.@+-]+){{2,}} | /[\w@+-]+\.\w+ )   # relative, but no unit such as MB/s
      (?<!\.)
    """,
    re.VERBOSE,
)


def without_paths(content: Any) -> Any:
    """Return a text, or a JSON value, with a placeholder for each path in its texts. Keys stay as they are."""
    match content:
        case str() if content.startswith("/"):  # a field with nothing but a path, which may end with several words
            return HIDDEN
        case str() if "/" in content:
            return _PATH.sub(HIDDEN, content)
        case dict():
            return {key: without_paths(value) for key, value in content.items()}
        case list() | tuple():
            return [without_paths(value) for value in content]
    return content
