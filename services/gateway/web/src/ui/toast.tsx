// Short messages in a corner, which expire.
import { signal } from "@preact/signals";

import { Icon } from "./icon.js";
import type { Tone } from "./parts.js";

interface Toast {
  id: number;
  text: string;
  tone: Tone;
  link?: { label: string; href: string };
}

const toasts = signal<Toast[]>([]);
let lastId = 0;

function dismiss(id: number): void {
  toasts.value = toasts.value.filter((other) => other.id !== id);
}

/** Shows a message for 5 s, or a failure or warning for 15 s. It stays while the pointer or the focus is on it. */
export function toast(text: string, tone: Tone = "good", link?: Toast["link"]): void {
  const id = ++lastId;
  toasts.value = [
    ...toasts
      .peek()
      .filter((other) => other.text !== text)
      .slice(-3),
    { id, text, tone, link },
  ];
  const expire = () =>
    document.querySelector(".toast:hover, .toast:focus-within") ? setTimeout(expire, 2000) : dismiss(id);
  setTimeout(expire, tone === "bad" || tone === "warn" ? 15_000 : 5000);
}

/** The current messages. */
export function Toasts() {
  return (
    <div class="toasts" role="status" aria-atomic="false">
      {toasts.value.map(({ id, text, tone, link }) => (
        <div key={id} class={`toast ${tone}`}>
          <Icon name={tone === "good" ? "check" : tone === "bad" || tone === "warn" ? "warning" : "info"} />
          <span class="spacer">
            {text} {link && <a href={link.href}>{link.label}</a>}
          </span>
          <button type="button" class="button ghost small icon-only" aria-label="Dismiss" onClick={() => dismiss(id)}>
            <Icon name="close" />
          </button>
        </div>
      ))}
    </div>
  );
}
