"""Maps request paths to the files of a static site.

Invariants: no path leads to a file outside the site's directory or to a hidden file, even through a symlink.
"""

from __future__ import annotations

import mimetypes
import os
from pathlib import Path
from typing import Final, NamedTuple

INDEX: Final = "index.html"
_WELL_KNOWN: Final = ".well-known"
_TYPES: Final = mimetypes.MimeTypes().types_map[True] | {
    ".apng": "image/apng",
    ".atom": "application/atom+xml",
    ".avif": "image/avif",
    ".flac": "audio/flac",
    ".gz": "application/gzip",
    ".js": "text/javascript",
    ".m3u8": "application/vnd.apple.mpegurl",
    ".m4a": "audio/mp4",
    ".map": "application/json",
    ".md": "text/markdown",
    ".mjs": "text/javascript",
    ".ogg": "audio/ogg",
    ".ogv": "video/ogg",
    ".otf": "font/otf",
    ".rss": "application/rss+xml",
    ".ttf": "font/ttf",
    ".webp": "image/webp",
    ".woff": "font/woff",
    ".woff2": "font/woff2",
    ".xhtml": "application/xhtml+xml",
}
"""Media types by file extension. The host's own table isn't read, so that all nodes send the same types."""


class StaticSite(NamedTuple):
    """A directory to serve."""

    root: Path
    """An absolute path without symlinks."""
    prefix: str = ""
    """The URL path that the site was built for, such as ``/shop``, or empty for the root."""
    is_single_page: bool = False
    """Whether the start page handles the URLs of pages that have no file."""

    def find_file(self, path: str) -> Path | None:
        """Return the regular file at a decoded URL path, or None if there is none that may be served."""
        parts = tuple(filter(None, path.split("/")))
        if is_hidden(path) or "\0" in path:
            return None
        file = Path(os.path.realpath(self.root.joinpath(*parts)))
        is_inside = file.is_relative_to(self.root) and not is_hidden(file.relative_to(self.root).as_posix())
        return file if is_inside and os.path.isfile(file) else None

    def find_page(self, path: str) -> Path | None:
        """Return the file that a path names: the file itself, a directory's index, or a page without its extension."""
        if path.endswith("/"):
            return self.find_file(f"{path}{INDEX}")
        return self.find_file(path) or self.find_file(f"{path}.html")


def is_hidden(path: str) -> bool:
    """Return whether a path has a component that starts with a dot, other than a leading ``.well-known``."""
    return any(part.startswith(".") for part in f"/{path.lstrip('/')}".removeprefix(f"/{_WELL_KNOWN}/").split("/"))


def get_content_type(file: Path) -> str:
    media_type = _TYPES.get(file.suffix.lower(), "application/octet-stream")
    # HTML, CSS, and XML can declare another encoding, which a charset in the header would override.
    needs_charset = media_type.startswith("text/") and media_type not in {"text/html", "text/css", "text/xml"}
    return f"{media_type}; charset=utf-8" if needs_charset else media_type
