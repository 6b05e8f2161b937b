// A serial port or the console of a container, drawn by xterm.js.
import { FitAddon } from "@xterm/addon-fit";
import { Terminal } from "@xterm/xterm";
import "@xterm/xterm/css/xterm.css";

import { withStyleSheets } from "./csp.js";
import type { CreateViewer } from "./viewer.js";

/** Bytes of input in one frame; the gateway limits the size of a message. */
const FRAME_BYTES = 16 << 10;
/** Bytes of output that may wait to be drawn. A WebSocket has no flow control, so more is dropped. */
const BACKLOG_BYTES = 4 << 20;
/** The length of the gateway's `OK`. */
const GREETING_BYTES = 2;

const SHORTCUTS = {
  "Ctrl+C": "\x03",
  "Ctrl+D": "\x04",
  "Ctrl+W": "\x17",
  "Ctrl+Z": "\x1a",
  Enter: "\r",
  Esc: "\x1b",
  Tab: "\t",
};
const encode = (text: string) => new TextEncoder().encode(text);

/** Creates the viewer of a terminal. */
export const createTerminal: CreateViewer = (element, label) => {
  const style = getComputedStyle(element);
  const terminal = new Terminal({
    fontFamily: style.getPropertyValue("--mono"),
    fontSize: 14,
    scrollback: 5000,
    minimumContrastRatio: 4.5,
    theme: { background: style.getPropertyValue("--console-bg").trim(), foreground: "#e6e8eb" },
  });
  const fit = new FitAddon();
  terminal.loadAddon(fit);
  const removeStyles = withStyleSheets(() => terminal.open(element));
  terminal.textarea?.setAttribute("aria-label", label);
  const observer = new ResizeObserver(() => fit.fit());
  observer.observe(element);

  let socket: WebSocket | undefined;
  const sendFrame = (frame: Uint8Array<ArrayBuffer> | string) => {
    if (socket?.readyState === WebSocket.OPEN) socket.send(frame);
  };
  const send = (bytes: Uint8Array) => {
    for (let start = 0; start < bytes.length; start += FRAME_BYTES) {
      const part = bytes.subarray(start, start + FRAME_BYTES);
      sendFrame(new Uint8Array([...encode(`0:${part.length}:`), ...part]));
    }
  };
  const sendSize = () => sendFrame(`1:${terminal.cols}:${terminal.rows}:`);
  terminal.onData((text) => send(encode(text)));
  terminal.onBinary((text) => send(Uint8Array.from(text, (character) => character.charCodeAt(0))));
  terminal.onResize(sendSize);
  terminal.attachCustomKeyEventHandler((event) => {
    const isCopy = event.type === "keydown" && event.ctrlKey && event.shiftKey && event.code === "KeyC";
    if (!isCopy) return true;
    event.preventDefault();
    if (terminal.hasSelection()) void navigator.clipboard.writeText(terminal.getSelection());
    return false;
  });

  let [backlog, isDropping] = [0, false];
  const show = (bytes: Uint8Array) => {
    if (backlog > BACKLOG_BYTES && !isDropping) {
      isDropping = true;
      terminal.write("\r\n[output skipped: it arrives faster than it can be shown]\r\n", () => {
        isDropping = false;
      });
    }
    if (isDropping) return;
    backlog += bytes.length;
    terminal.write(bytes, () => {
      backlog -= bytes.length;
    });
  };

  return {
    attach(own, { user, ticket }, connected) {
      own.binaryType = "arraybuffer";
      own.onopen = () => own.send(`${user}:${ticket}\n`);
      own.onmessage = ({ data }: MessageEvent<ArrayBuffer>) => {
        if (socket === own) return show(new Uint8Array(data));
        socket = own;
        sendSize();
        show(new Uint8Array(data, GREETING_BYTES));
        connected();
      };
      return () => {
        own.onmessage = null;
        socket = undefined;
      };
    },
    configure({ screenReader }) {
      terminal.options.screenReaderMode = screenReader;
    },
    focus: () => terminal.focus(),
    shortcuts: Object.entries(SHORTCUTS).map(([name, text]) => ({ label: name, press: () => terminal.input(text) })),
    async type(text) {
      if (!socket) throw new Error("The console is not connected.");
      terminal.paste(text);
    },
    dispose() {
      observer.disconnect();
      terminal.dispose();
      removeStyles();
    },
  };
};
