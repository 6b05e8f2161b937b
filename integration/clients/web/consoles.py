"""The guests of test_vm.py, operated through the UI's consoles. Each colors its screen on a typed command."""

import os
from pathlib import Path

from browser import ENTER, Browser
from cluster import ECHO_IMAGE
from webdriver import PATIENCE_SECONDS

# The color of noVNC's canvas near its lower right corner, where the guests write no text.
COLOR = """((canvas) => {
    if (!canvas?.width) return "";
    const pixel = canvas.getContext("2d").getImageData(canvas.width * 0.9, canvas.height * 0.9, 1, 1).data;
    const [red, green, blue] = pixel.map((value) => value > 100);
    return ["black", "red", "green", "yellow", "blue", "magenta", "cyan", "white"][red + 2 * green + 4 * blue];
})(document.querySelector("main canvas"))"""
TERMINAL = "main .xterm-rows"


def connected(page: Browser) -> None:
    """Waits until the console is connected."""
    page.sees("Connected", within="[aria-label=Console]")


def shows(page: Browser, color: str) -> None:
    """Waits until the display is connected and has this background."""
    connected(page)
    page.wait(f"a {color} screen", f"{COLOR} === given[0]", color)


def open_console(page: Browser, name: str) -> None:
    """Switches to a console of the VM, which then has the focus."""
    page.click(name)
    viewer = "main canvas" if name == "Display" else TERMINAL
    page.wait(f"the console {name}", "document.querySelector(given[0])", viewer)
    connected(page)


class Echo:
    """The boot sector integration/nodes/guests/data/echo.S."""

    image = ECHO_IMAGE
    memory = "32"
    disk_gib = "0.01"
    # What the summary says about its addresses.
    network = "The guest agent does not respond"

    def boot(self, page: Browser) -> None:
        """Waits on the serial console until the guest responds there, and returns to the display."""
        open_console(page, "Serial 0")
        self._prompt(page, "ping", "ping", PATIENCE_SECONDS)
        open_console(page, "Display")

    def paint(self, page: Browser, color: str) -> None:
        """Types the command for a background color."""
        page.type({"blue": "1", "green": "2", "red": "4"}[color])

    @staticmethod
    def _prompt(page: Browser, keys: str, reply: str, seconds: int) -> None:
        """Repeats a line until the terminal shows the reply: a guest that still boots drops its input."""
        for _ in range(seconds // 2):
            page.type(keys + ENTER)
            if page.run("probe.until(() => probe.text(given[0]).includes(given[1]), 2000)", TERMINAL, reply):
                return
        raise AssertionError(f"the guest did not reply {reply!r}; the page says:\n{page.text()}")


class Linux(Echo):
    """Debian with cloud-init: integration/nodes/guests/linux."""

    memory = "256"
    disk_gib = "1"
    # Only the agent knows the name of the interface.
    network = "eth0 192.0.2.5/24"

    def __init__(self, image: str) -> None:
        self.image = Path(image)

    def boot(self, page: Browser) -> None:
        """Waits for the shell on the serial console, and starts one on the display, where the image has none."""
        open_console(page, "Serial 0")
        self._prompt(page, "", "root@web1:", 15 * PATIENCE_SECONDS)
        page.type(f"setsid --fork --ctty sh <>/dev/tty1 >&0 2>&0; uname{ENTER}")
        page.sees("uname Linux", within=TERMINAL)
        open_console(page, "Display")

    def paint(self, page: Browser, color: str) -> None:
        page.type(f"setterm --term linux --background {color} --clear all{ENTER}")


GUEST = Linux(os.environ["LINUX_IMAGE"]) if "LINUX_IMAGE" in os.environ else Echo()
