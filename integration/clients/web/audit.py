"""Checks of whatever the page shows: accessibility in both themes, and that nothing is cut off on any screen."""

from browser import HERE, Browser

AXE = HERE / "../../../services/gateway/web/node_modules/axe-core/axe.min.js"
VIOLATIONS = """axe.run(given[0], { resultTypes: ["violations"], preload: false, ...given[1] }).then(({ violations }) =>
    violations
        .filter(({ impact }) => impact === "serious" || impact === "critical")
        .flatMap(({ id, nodes }) => nodes.map((node) => `${id}: ${node.html.slice(0, 200)}: ${node.failureSummary}`)))
"""
# A theme changes only colors, so the other rules need not run twice.
OPTIONS = {"light": {}, "dark": {"runOnly": ["color-contrast", "link-in-text-block"]}}
# Tables and code may scroll sideways, but not the page or a view.
OVERFLOW = """Math.max(...[...document.querySelectorAll("html, main, .view, .dialog")].map((one) =>
    one.scrollWidth - one.clientWidth))
"""
# Tabs and actions that a user would have to scroll sideways to find.
OUT_OF_SIGHT = """[...document.querySelector(given[0]).querySelectorAll(".tabs a, .button")]
    .filter((control) => {
        if (!control.checkVisibility() || control.matches(".skip")) return false;
        const { left, right } = control.getBoundingClientRect();
        const frame = (control.closest(".table, .tabs") ?? document.body).getBoundingClientRect();
        return left < Math.max(frame.left, 0) - 1 || right > Math.min(frame.right, innerWidth) + 1;
    })
    .map((control) => control.computedName)
"""


def violations(page: Browser, within: str, theme: str = "light") -> list[str]:
    """The serious and critical findings of axe-core."""
    if not page.run("'axe' in window"):
        page.driver.devtools("Runtime.evaluate", expression=AXE.read_text())
    return list(page.run(VIOLATIONS, within, OPTIONS[theme]))


def audit(page: Browser, name: str, within: str = "html") -> list[str]:
    """The faults of a part of the page. Saves its pictures, and leaves the window light and of desktop size."""
    faults = []
    for theme in ("dark", "light"):
        page.prefer(theme)
        page.frame()
        faults += [f"{name}, {theme}: {found}" for found in violations(page, within, theme)]
        page.picture(f"{name}-{theme}")
    for size in ("phone", "tablet", "desktop"):
        page.resize(size)
        page.frame()
        if (excess := page.run(OVERFLOW)) > 0:
            faults.append(f"{name}: {excess} px too wide for a {size}")
        faults += [f"{name}: {control!r} is out of sight on a {size}" for control in page.run(OUT_OF_SIGHT, within)]
        if size != "desktop":
            page.picture(f"{name}-{size}")
    return faults
