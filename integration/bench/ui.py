"""The web UI with many guests, in headless Chromium without a GPU: the first view, scrolling, filtering and changes.

Usage: ui.py ROUNDS GUESTS, with a one-node playground in QUORATE_PLAYGROUND,
and ../clients/web and ../support in PYTHONPATH.
`bench crowd` supplies the guests and 31 simulated nodes. All times are taken in the page, up to the painted frame.
"""

import statistics
import subprocess
import sys
import time

from browser import Browser
from webdriver import chromium

CONFIG = "nodes/hp1/qemu-server/1024.conf"
# `painted()` resolves after the next frame; `shown(test)` to the time of the first frame in which `test` holds.
CLOCK = """
    globalThis.painted = () => new Promise((done) => requestAnimationFrame(() => setTimeout(done)));
    globalThis.shown = (test) => new Promise((done) => {
        const observer = new MutationObserver(() => {
            if (!test()) return;
            observer.disconnect();
            painted().then(() => done(performance.now()));
        });
        observer.observe(document, { subtree: true, childList: true, characterData: true });
    });
    // Both views have a table, which needs the list of all resources.
    globalThis.usable = shown(() => ["main tbody tr", "[role=treeitem]"].every((one) => document.querySelector(one)));
"""
SCROLL = """(async () => {
    const list = document.querySelector(given[0]), times = [];
    list.scrollTop = 0;
    await painted();
    for (let last = await new Promise(requestAnimationFrame); times.length < 120; ) {
        list.scrollTop += 100;
        const now = await new Promise(requestAnimationFrame);
        times.push(now - last);
        last = now;
    }
    if (!list.scrollTop) throw new Error("the list did not scroll");
    return times;
})()"""
FILTER = """(async () => {
    const field = document.querySelector("main input[type=search]"), times = [];
    for (const text of given[0]) {
        const begun = performance.now();
        field.value = text;
        field.dispatchEvent(new InputEvent("input", { bubbles: true }));
        await painted();
        times.push(performance.now() - begun);
    }
    return times;
})()"""


def pvecm(*arguments: str, stdin: str = "") -> str:
    command = ["playground", "exec", "hp1", "--", "pvecm", *arguments]
    done = subprocess.run(command, input=stdin, capture_output=True, text=True)
    if done.returncode != 0:
        sys.exit(done.stderr)
    return done.stdout


def report(what: str, times: list[float]) -> None:
    times = sorted(times)
    middle, high = statistics.median_low(times), times[len(times) * 95 // 100]
    print(f"{what}: p50 {middle:.0f} ms, p95 {high:.0f} ms, max {times[-1]:.0f} ms (n = {len(times)})")


def load(page: Browser, url: str) -> float:
    """Opens a view with an empty cache."""
    page.open("about:blank")
    page.driver.devtools("Network.clearBrowserCache")
    page.open(url)
    return float(page.run("usable"))


def change(page: Browser, config: str, name: str) -> float:
    """From the start of the command that renames a guest until the list shows the name."""
    page.run("void (globalThis.renamed = shown(() => probe.text('main tbody').includes(given[0])))", name)
    begun = time.time() * 1000
    pvecm("cfg", "put", CONFIG, stdin=config.replace("guest-1024", name))
    return float(page.run("renamed.then((end) => performance.timeOrigin + end)")) - begun


def measure(page: Browser, rounds: int, guests: int) -> None:
    page.driver.devtools("Page.addScriptToEvaluateOnNewDocument", source=CLOCK)
    link = pvecm("web").strip()
    page.open(link)
    page.run("usable")
    for view in ("overview", "guests"):
        url = f"{link.split('#')[0]}#/cluster/{view}"
        report(f"first view, {view}", [load(page, url) for _ in range(rounds)])
    page.sees(f"32 nodes, {guests} guests")

    report("frames while scrolling", [one for _ in range(rounds) for one in page.run(SCROLL, "main .table")])
    typed = ["guest-1024"[:length] for length in range(1, 11)]
    report("filter, per key", page.run(FILTER, (typed[-2::-1] + [""] + typed) * rounds))
    page.run(FILTER, ["1024"])
    page.sees(f"1 of {guests} guests")
    config = pvecm("cfg", "get", CONFIG)
    report("a change shows after", [change(page, config, f"changed-{number}-") for number in range(rounds * 2)])
    if complaints := page.complaints():
        sys.exit("\n".join(complaints))


def main(rounds: int, guests: int) -> None:
    command = ["bench", "crowd", "--guests", str(guests), "--nodes", "32", "--rounds", str(rounds), "--hold"]
    # Leaving the context closes its standard input, which ends it.
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as crowd:
        for line in crowd.stdout or []:
            if line == "ready\n":
                break
            print(line, end="")
        else:
            sys.exit("bench crowd failed")
        with chromium() as driver:
            measure(Browser(driver), rounds, guests)


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]))
