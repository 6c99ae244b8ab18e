"""Names a browser, so that users can tell their sessions apart."""

from __future__ import annotations

# Each browser also names those that it derives from, so the most specific marker comes first.
_BROWSERS = {
    "Edg": "Edge",
    "OPR/": "Opera",
    "Firefox/": "Firefox",
    "FxiOS/": "Firefox",
    "Chrome/": "Chrome",
    "CriOS/": "Chrome",
    "Safari/": "Safari",
}
_SYSTEMS = {
    "Android": "Android",
    "iPhone": "iPhone",
    "iPad": "iPad",
    "Windows": "Windows",
    "Macintosh": "macOS",
    "CrOS": "ChromeOS",
    "Linux": "Linux",
}


def describe_browser(user_agent: str) -> str:
    """Return a name such as ``Firefox on Android``. It contains none of the client's own text."""
    browser = next((name for marker, name in _BROWSERS.items() if marker in user_agent), "Unknown browser")
    return next((f"{browser} on {name}" for marker, name in _SYSTEMS.items() if marker in user_agent), browser)
