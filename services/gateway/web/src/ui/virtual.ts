// Windowing for long lists of rows of equal height.
import type { RefObject } from "preact";
import { useLayoutEffect, useState } from "preact/hooks";

/** The window moves in steps of this many rows, and has at least as many to spare on both sides. */
const STEP = 4;

/** The rows to render in a scrolling element, and the height of those before and after them. */
export function useWindow(scroller: RefObject<Element | null>, total: number, rowHeight: number, enabled = true) {
  const [step, setStep] = useState(0);
  const [visible, setVisible] = useState(() => Math.ceil(innerHeight / rowHeight));
  useLayoutEffect(() => {
    const element = scroller.current;
    if (!element || !enabled) return;
    const scrolled = () => setStep(Math.floor(element.scrollTop / rowHeight / STEP));
    const observer = new ResizeObserver(() => setVisible(Math.ceil(element.clientHeight / rowHeight)));
    setStep(0);
    element.addEventListener("scroll", scrolled, { passive: true });
    observer.observe(element);
    return () => {
      element.removeEventListener("scroll", scrolled);
      observer.disconnect();
    };
  }, [enabled, rowHeight]);
  if (!enabled) return { start: 0, end: total, before: 0, after: 0 };
  const size = visible + 2 * STEP;
  const start = Math.max(0, Math.min((step - 1) * STEP, total - size));
  const end = Math.min(total, start + size);
  return { start, end, before: start * rowHeight, after: (total - end) * rowHeight };
}
