"""The base of all tests: one browser, which starts each test logged out and must end it without complaints."""

import atexit
import contextlib
import functools
import unittest

from browser import Browser
from cluster import PASSWORD, on
from webdriver import chromium

MARKUP = "<img src=x onerror=alert(1)><mark-up>x</mark-up>"
INJECTED = "document.querySelectorAll('img[src=x], mark-up').length"


@functools.cache
def shared_browser() -> Browser:
    """The browser of this process. Starting one takes seconds."""
    undo = contextlib.ExitStack()
    atexit.register(undo.close)
    return Browser(undo.enter_context(chromium()))


def login_link(node: str = "hp1") -> str:
    """A new link that logs in as root@pam."""
    return on(node, "pvecm web").strip()


@functools.cache
def url_of(node: str) -> str:
    """The address of the UI on a node."""
    return login_link(node).split("#")[0]


class Case(unittest.TestCase):
    """Fails on any script error, CSP violation, failed request or request to another origin.

    `tolerated` lists parts of console messages that the test causes on purpose.
    """

    def setUp(self) -> None:
        self.page = shared_browser()
        self.tolerated: list[str] = []
        self.addCleanup(self._reset)

    def tearDown(self) -> None:
        complaints = self.page.complaints()
        self.assertEqual([line for line in complaints if not any(part in line for part in self.tolerated)], [])

    def _reset(self) -> None:
        self.page.run("location.protocol === 'https:' && [localStorage.clear(), sessionStorage.clear()]")
        self.page.open("about:blank")
        self.page.driver.devtools("Network.clearBrowserCookies")
        self.page.resize("desktop")
        self.page.prefer("light")
        self.page.complaints()

    def as_root(self, path: str = "", node: str = "hp1") -> None:
        """Logs in with a link, and goes to a view."""
        self.page.open(login_link(node))
        self.page.sees("root@pam", "hp3")
        if path:
            self.page.go(path)

    def submit_login(self, user: str, password: str = PASSWORD) -> None:
        """Fills in the login form and submits it."""
        self.page.fill("User name", user)
        self.page.fill("Password", password)
        self.page.click("Log in")

    def as_user(self, user: str, path: str = "/") -> None:
        """Opens a view and logs in with a password."""
        self.page.open(f"{url_of('hp1')}#{path}")
        self.submit_login(user)
        self.page.sees(f"{user}@pve", within="header")
