// Modal dialogs. a11y-dialog traps and restores the focus.
import { signal } from "@preact/signals";
import A11yDialog from "a11y-dialog";
import type { ComponentChildren } from "preact";
import { useId, useLayoutEffect, useRef } from "preact/hooks";

import { Button } from "./button.js";

/** Props of a dialog. */
export interface DialogProps {
  title: string;
  close: () => void;
  wide?: boolean;
  footer?: ComponentChildren;
  /** Makes the body and the footer a form. */
  onSubmit?: (event: SubmitEvent) => void;
  children?: ComponentChildren;
}

const FIRST_FIELD = ".dialog-body :is(input:not([type=checkbox]), select, textarea):enabled";

/** A modal dialog, open for as long as it is rendered. A click beside it does not close it, so no input is lost. */
export function Dialog({ title, close, wide, footer, onSubmit, children }: DialogProps) {
  const id = useId();
  const box = useRef<HTMLDivElement>(null);
  const latestClose = useRef(close);
  latestClose.current = close;

  useLayoutEffect(() => {
    const element = box.current;
    if (!element) return;
    const dialog = new A11yDialog(element);
    const askOwner = (event: Event) => {
      event.preventDefault();
      latestClose.current();
    };
    dialog.on("hide", askOwner).show();
    if (document.activeElement === element) {
      (
        element.querySelector<HTMLElement>(FIRST_FIELD) ?? element.querySelector<HTMLElement>("footer .primary")
      )?.focus();
    }
    // The focus falls to the body when its element goes away, such as the login form after an expired session.
    const recoverFocus = (event: KeyboardEvent) => {
      const isOnTop = [...document.querySelectorAll(".dialog")].at(-1) === element && element.offsetParent;
      if (event.target !== document.body || !isOnTop) return;
      if (event.key === "Escape") askOwner(event);
      else element.focus();
    };
    addEventListener("keydown", recoverFocus);
    return () => {
      removeEventListener("keydown", recoverFocus);
      dialog.off("hide", askOwner).destroy();
    };
  }, []);

  const content = (
    <>
      <div class="dialog-body">{children}</div>
      {footer && <footer>{footer}</footer>}
    </>
  );
  return (
    <div class="dialog-layer">
      <div ref={box} class={wide ? "dialog wide" : "dialog"} role="dialog" aria-labelledby={id}>
        <div class="dialog-title">
          <h2 id={id}>{title}</h2>
          <Button kind="ghost" small icon="close" label="Close" onClick={() => close()} />
        </div>
        {onSubmit ? (
          <form noValidate onSubmit={onSubmit}>
            {content}
          </form>
        ) : (
          content
        )}
      </div>
    </div>
  );
}

interface Opened {
  id: number;
  render: () => ComponentChildren;
}

const opened = signal<Opened[]>([]);
let lastId = 0;

/** Opens a dialog above all others. It outlives the view that opened it. */
export function openDialog(render: (close: () => void) => ComponentChildren): void {
  const id = ++lastId;
  const close = () => {
    opened.value = opened.peek().filter((other) => other.id !== id);
  };
  opened.value = [...opened.peek(), { id, render: () => render(close) }];
}

/** The dialogs of `openDialog`. */
export function Dialogs() {
  return (
    <>
      {opened.value.map(({ id, render: Content }) => (
        <Content key={id} />
      ))}
    </>
  );
}
