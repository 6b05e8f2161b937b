// A box that floats beside an element or a point, above everything else.
import type { ComponentChildren } from "preact";
import { useLayoutEffect, useRef } from "preact/hooks";

/** Where a popup opens. */
export type Anchor = HTMLElement | { x: number; y: number };

const MARGIN = 8;

/** A popup that stays inside the window, and closes on Escape or a click elsewhere. */
export function Popup(props: { anchor: Anchor; close: () => void; class: string; children: ComponentChildren }) {
  const { anchor } = props;
  const box = useRef<HTMLDivElement>(null);
  const close = useRef(props.close);
  close.current = props.close;

  useLayoutEffect(() => {
    const element = box.current;
    if (!element) return;
    const place = () => {
      const at = anchor instanceof HTMLElement ? anchor.getBoundingClientRect() : new DOMRect(anchor.x, anchor.y);
      const { offsetWidth: width, offsetHeight: height } = element;
      const left = at.left + width > innerWidth - MARGIN ? at.right - width : at.left;
      const top = at.bottom + height > innerHeight - MARGIN ? at.top - height - 4 : at.bottom + 4;
      element.style.left = `${Math.max(MARGIN, left)}px`;
      element.style.top = `${Math.max(MARGIN, top)}px`;
    };
    const clicked = (event: Event) => {
      if (!event.composedPath().some((target) => target === element || target === anchor)) close.current();
    };
    const pressed = (event: KeyboardEvent) => {
      if (event.key !== "Escape") return;
      event.stopPropagation();
      close.current();
    };
    element.showPopover();
    place();
    element.querySelector<HTMLElement>("[role^=menuitem]")?.focus({ preventScroll: true });
    const listeners = new AbortController();
    const options = { capture: true, signal: listeners.signal };
    addEventListener("pointerdown", clicked, options);
    addEventListener("keydown", pressed, options);
    addEventListener("scroll", place, options);
    addEventListener("resize", place, options);
    return () => listeners.abort();
  }, [anchor]);

  return (
    <div ref={box} popover="manual" class={`popup ${props.class}`}>
      {props.children}
    </div>
  );
}
