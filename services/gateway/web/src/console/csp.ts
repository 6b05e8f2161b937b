// xterm.js writes <style> elements and style attributes, which the Content Security Policy blocks. The same rules are allowed
// through the CSS object model, so the terminal gets a document whose elements redirect them there.

/** A document for xterm.js. `open` runs `Terminal.open`; `dispose` removes the style sheets. */
export function cspDocument(): { document: Document; open(run: () => void): void; dispose(): void } {
  const sheets: CSSStyleSheet[] = [];
  const create = document.createElement.bind(document);

  const styleElement = () => {
    const sheet = new CSSStyleSheet();
    sheets.push(sheet);
    document.adoptedStyleSheets = [...document.adoptedStyleSheets, sheet];
    return Object.defineProperty(create("template"), "textContent", {
      set: (rules: string) => sheet.replaceSync(rules),
    });
  };
  function setAttribute(this: HTMLElement, name: string, value: string) {
    if (name === "style") this.style.cssText = value;
    else Element.prototype.setAttribute.call(this, name, value);
  }
  const createElement = (tag: string) =>
    tag === "style" ? styleElement() : Object.assign(create(tag), { setAttribute });

  const get = (target: Document, name: string | symbol): unknown => {
    const value: unknown = name === "createElement" ? createElement : Reflect.get(target, name);
    return typeof value === "function" ? value.bind(target) : value;
  };
  return {
    document: new Proxy(document, { get }),
    open(run) {
      // The scrollbar ignores `documentOverride`.
      Object.assign(document, { createElement });
      try {
        run();
      } finally {
        Reflect.deleteProperty(document, "createElement");
      }
    },
    dispose() {
      document.adoptedStyleSheets = document.adoptedStyleSheets.filter((sheet) => !sheets.includes(sheet));
    },
  };
}
