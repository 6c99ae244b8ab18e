"""Renders text as a QR code, for a terminal or a web page."""

from __future__ import annotations

import segno

QUIET_ZONE_MODULES = 4
_BLACK_ON_WHITE = "\x1b[38;5;16;48;5;231m"
"""Colors from the 256-color palette, which a terminal's theme doesn't change."""
_RESET = "\x1b[0m"
_HALF_BLOCKS = {(False, False): " ", (True, False): "▀", (False, True): "▄", (True, True): "█"}


def build_qr_matrix(text: str) -> list[list[bool]]:
    """Return the rows of a QR code, with its quiet zone. True is a dark module."""
    return [[bool(each) for each in row] for row in segno.make_qr(text).matrix_iter(border=QUIET_ZONE_MODULES)]


def format_terminal_qr(text: str) -> list[str]:
    """Return the lines of a QR code that is dark on light in every terminal theme. A line holds two rows."""
    rows = build_qr_matrix(text)
    rows.append([False] * len(rows))  # A QR code has an odd number of rows.
    pairs = (zip(upper, lower, strict=True) for upper, lower in zip(rows[::2], rows[1::2], strict=True))
    return [_BLACK_ON_WHITE + "".join(_HALF_BLOCKS[each] for each in line) + _RESET for line in pairs]
