"""Browses a site as a visitor without JavaScript: follows its links, keeps its cookies, and submits its forms."""

from __future__ import annotations

from dataclasses import dataclass, field
from html.parser import HTMLParser
from http.client import HTTPException
from http.cookiejar import CookieJar
from urllib.error import HTTPError
from urllib.parse import urldefrag, urlencode, urljoin, urlsplit
from urllib.request import HTTPCookieProcessor, ProxyHandler, Request, build_opener

from tests.support.waiting import scaled

PAGES_MAX = 20
TIMEOUT_S = 30.0
_AVOIDED = ("logout", "signout", "delete", "remove")
_VALUES = {"number": "1", "date": "2030-01-01", "password": "Correct-horse-17", "url": "http://localhost/"}


@dataclass
class Form:
    action: str
    fields: list[dict[str, str]] = field(default_factory=list)

    def fill(self, text: str) -> dict[str, str]:
        """Return the form's values, with the text in each field that takes any text."""
        values = {}
        for each in self.fields:
            kind, name = each.get("type", "text"), each["name"]
            if kind in {"hidden", "submit", "radio", "checkbox"}:
                values[name] = each.get("value", "on")
            elif kind == "email" or "email" in name:
                values[name] = f"{text}@example.org"
            else:
                values[name] = _VALUES.get(kind, text)
        return values


class Page(HTMLParser):
    """A response. Its status is 0 if the request failed."""

    def __init__(self, url: str, status: int, text: str) -> None:
        super().__init__()
        self.url, self.status, self.text = url, status, text
        self.links: list[str] = []
        self.forms: list[Form] = []
        self._form: Form | None = None
        self.feed(text)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        values = {name: value or "" for name, value in attrs}
        if tag == "a":
            self.links.append(urldefrag(urljoin(self.url, values.get("href", ""))).url)
        elif tag == "form":
            self._form = Form(urljoin(self.url, values.get("action", "")))
            if values.get("method", "").lower() == "post":
                self.forms.append(self._form)
        elif tag in {"input", "textarea", "button"} and self._form and values.get("name"):
            self._form.fields.append({"type": "submit", **values} if tag == "button" else values)


class SiteVisitor:
    def __init__(self, url: str) -> None:
        self.url = url
        self._opener = build_opener(ProxyHandler({}), HTTPCookieProcessor(CookieJar()))

    def open(self, path: str, values: dict[str, str] | None = None) -> Page:
        url = urljoin(self.url, path)
        body = None if values is None else urlencode(values).encode()
        request = Request(url, body, {"Accept": "text/html, */*", "Referer": url})
        try:
            response = self._opener.open(request, timeout=scaled(TIMEOUT_S))
        except HTTPError as error:
            response = error
        except (OSError, HTTPException, ValueError) as error:
            return Page(url, 0, str(error))
        with response:
            return Page(response.url, response.status, response.read().decode(errors="replace"))

    def browse(self) -> list[Page]:
        """Return the pages that are nearest to the home page."""
        urls, pages = [urljoin(self.url, "/")], []
        while len(pages) < min(len(urls), PAGES_MAX):
            pages.append(page := self.open(urls[len(pages)]))
            urls += [each for each in dict.fromkeys(page.links) if each not in urls and self._is_followed(each)]
        return pages

    def submit_forms(self, text: str) -> list[Page]:
        """Submit each form once, and return the responses."""
        responses = {}
        for page in self.browse():
            # A form's token can expire with the previous submission.
            for form in self.open(page.url).forms if page.forms else ():
                if form.action not in responses and self._is_followed(form.action):
                    responses[form.action] = self.open(form.action, form.fill(text))
        return list(responses.values())

    def _is_followed(self, url: str) -> bool:
        return urlsplit(url)[:2] == urlsplit(self.url)[:2] and not any(each in url.lower() for each in _AVOIDED)
