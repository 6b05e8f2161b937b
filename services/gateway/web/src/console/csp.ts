// xterm.js writes <style> elements and style attributes, which the Content Security Policy blocks. The same rules are allowed
// through the CSS object model, so they are redirected there. Its `documentOverride` option does not reach all of them.

// A cell with a color outside the palette is a span with a style attribute.
HTMLSpanElement.prototype.setAttribute = function (name, value) {
  if (name === "style") this.style.cssText = value;
  else Element.prototype.setAttribute.call(this, name, value);
};

/** Runs `open`, whose <style> elements become constructed style sheets. Returns the function that removes them. */
export function withStyleSheets(open: () => void): () => void {
  const sheets: CSSStyleSheet[] = [];
  const create = document.createElement.bind(document);
  const createElement = (tag: string) => {
    if (tag !== "style") return create(tag);
    const sheet = new CSSStyleSheet();
    sheets.push(sheet);
    document.adoptedStyleSheets = [...document.adoptedStyleSheets, sheet];
    return Object.defineProperty(create("template"), "textContent", {
      set: (rules: string) => sheet.replaceSync(rules),
    });
  };
  Object.assign(document, { createElement });
  try {
    open();
  } finally {
    Reflect.deleteProperty(document, "createElement");
  }
  return () => {
    document.adoptedStyleSheets = document.adoptedStyleSheets.filter((sheet) => !sheets.includes(sheet));
  };
}
