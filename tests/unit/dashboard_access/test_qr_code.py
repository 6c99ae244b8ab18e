"""The rendering of QR codes."""

from __future__ import annotations

import re

from swarmbus.features.dashboard_access.qr_code import build_qr_matrix, format_terminal_qr


def test_terminal_qr_has_every_module_and_fits_80_columns() -> None:
    url = f"https://dashboard.example.org/#/login/SWMLNK-{'ab' * 20}"
    lines = [re.sub("\x1b.*?m", "", each) for each in format_terminal_qr(url)]
    rows = [[each in dark for each in line] for line in lines for dark in ("▀█", "▄█")]
    assert rows[:-1] == build_qr_matrix(url)
    assert len(lines[0]) <= 80
