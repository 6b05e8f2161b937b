// Runs in every page before its own scripts, and gives browser.py the object `probe`.
(() => {
  /** The elements that can have a role. It only narrows the search: the browser computes roles and names. */
  const CANDIDATES = {
    button: "button, summary, [role=button]",
    link: "a",
    field: "input, select, textarea",
  };
  const isVisible = (element) => element.checkVisibility({ visibilityProperty: true });
  const collapse = (text) => text.replace(/\s+/g, " ").trim();
  const dialog = () => [...document.querySelectorAll("[role=dialog]")].findLast(isVisible);

  globalThis.probe = {
    /** The visible text of the first element that matches a selector. */
    // biome-ignore lint/performance/useDomNodeTextContent: hidden text must not count
    text: (selector) => collapse([...document.querySelectorAll(selector)].find(isVisible)?.innerText ?? ""),

    /** The control with this role and name, in the top dialog if one is open. A name that ends in * is a prefix. */
    find(role, name, within) {
      const scope = within ? document.querySelector(within) : (dialog() ?? document);
      const isNamed = (found) => (name.endsWith("*") ? found.startsWith(name.slice(0, -1)) : found === name);
      const hasRole = (element) => role === "field" || element.matches("summary") || element.computedRole === role;
      const candidates = scope?.querySelectorAll(CANDIDATES[role] ?? `[role=${role}], input[type=${role}]`) ?? [];
      return [...candidates].find((one) => isVisible(one) && isNamed(collapse(one.computedName)) && hasRole(one));
    },

    isDisabled: (element) => element.matches(":disabled, [aria-disabled=true]"),

    /** Resolves to the first true result of `ask`, or to null after `milliseconds`. */
    async until(ask, milliseconds) {
      const end = performance.now() + milliseconds;
      while (performance.now() < end) {
        const found = ask();
        if (found) return found;
        await new Promise((resolve) => setTimeout(resolve, 100));
      }
      return null;
    },
  };

  // The Content Security Policy reports what it blocks. This reports what it lets through to another origin.
  new PerformanceObserver((list) => {
    for (const { name } of list.getEntries()) {
      if (new URL(name).origin !== location.origin) console.error(`request to another origin: ${name}`);
    }
  }).observe({ type: "resource" });
})();
