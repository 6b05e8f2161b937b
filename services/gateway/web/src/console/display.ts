// A VM's display, drawn by noVNC.
import RFB from "@novnc/novnc";

import { chordsOf, functionKey, KEYS, type Key } from "./keys.js";
import type { CreateViewer } from "./viewer.js";

/** Milliseconds between two typed characters. Firmware and boot loaders drop keys that come faster. */
const KEY_INTERVAL = 45;

const { ctrl, alt } = KEYS;
const SHORTCUTS: ([string, ...Key[]] | "-")[] = [
  ["Ctrl+Alt+Del", ctrl, alt, KEYS.delete],
  ["Alt+Tab", alt, KEYS.tab],
  ["Windows key", KEYS.windows],
  "-",
  ["Enter", KEYS.enter],
  ["Esc", KEYS.escape],
  ["Tab", KEYS.tab],
  ["Backspace", KEYS.backspace],
  "-",
  ...[1, 2, 3, 7].map((number): [string, ...Key[]] => [`Ctrl+Alt+F${number}`, ctrl, alt, functionKey(number)]),
];

/** noVNC releases held keys when the window loses the focus, but not when only its canvas does. */
function releaseKeysOnBlur(canvas: HTMLCanvasElement): void {
  const held = new Set<string>();
  canvas.addEventListener("keydown", ({ code }) => held.add(code));
  canvas.addEventListener("keyup", ({ code }) => held.delete(code));
  canvas.addEventListener("blur", () => {
    for (const code of [...held]) canvas.dispatchEvent(new KeyboardEvent("keyup", { code }));
  });
}

/** Creates the viewer of a display. */
export const createDisplay: CreateViewer = (element, label) => {
  let rfb: RFB | undefined;
  let scale = true;
  // The last frame of a connection stays until the next one is up.
  const still = Object.assign(document.createElement("canvas"), { className: "console-still" });

  const press = (chord: Key[]) => {
    for (const key of chord) rfb?.sendKey(...key, true);
    for (const key of [...chord].reverse()) rfb?.sendKey(...key, false);
  };

  return {
    attach(socket, { password }, connected) {
      const own = new RFB(element, socket, { credentials: { password } });
      Object.assign(own, { background: "none", scaleViewport: scale });
      const canvas = element.lastElementChild?.querySelector("canvas");
      if (canvas) {
        Object.assign(canvas, { tabIndex: 0, role: "application", ariaLabel: label });
        releaseKeysOnBlur(canvas);
      }
      let isOpen = true;
      own.addEventListener("disconnect", () => {
        isOpen = false;
      });
      own.addEventListener("connect", () => {
        rfb = own;
        still.remove();
        connected();
      });
      return () => {
        if (rfb === own && canvas?.width) {
          Object.assign(still, { width: canvas.width, height: canvas.height });
          still.getContext("2d")?.drawImage(canvas, 0, 0);
          element.append(still);
        }
        rfb = undefined;
        if (isOpen) own.disconnect();
      };
    },
    configure(preferences) {
      scale = preferences.scale;
      if (rfb) rfb.scaleViewport = scale;
    },
    focus: () => rfb?.focus({ preventScroll: true }),
    shortcuts: SHORTCUTS.map((shortcut) => {
      if (shortcut === "-") return shortcut;
      const [name, ...chord] = shortcut;
      return { label: name, press: () => press(chord) };
    }),
    async type(text, stop) {
      const target = rfb;
      for (const [index, chord] of chordsOf(text).entries()) {
        if (stop.aborted) return;
        if (!rfb || rfb !== target) throw new Error(`The console disconnected after ${index} characters.`);
        press(chord);
        await new Promise((resolve) => setTimeout(resolve, KEY_INTERVAL));
      }
    },
    dispose: () => still.remove(),
  };
};
