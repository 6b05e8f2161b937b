// The lines in which two texts differ, with some context.
import { diffLines } from "diff";
import { useMemo } from "preact/hooks";

/** Unchanged lines that are shown around a change. */
const CONTEXT = 3;
/** A comparison takes quadratic time, so it gives up after this many milliseconds. */
const TIMEOUT = 1000;

/** Shortens a run of unchanged lines. */
function shorten(lines: string[], isFirst: boolean, isLast: boolean): string[] {
  const head = isFirst ? 0 : CONTEXT;
  const tail = isLast ? 0 : CONTEXT;
  return lines.length <= head + tail + 1 ? lines : [...lines.slice(0, head), "…", ...lines.slice(lines.length - tail)];
}

/** The removed and added lines. */
export function Changes({ before, after }: { before: string; after: string }) {
  const parts = useMemo(() => diffLines(before, after, { timeout: TIMEOUT }), [before, after]);
  if (!parts) return <p class="muted">The versions differ in too many lines to compare them.</p>;
  if (before === after) return <p class="muted">No differences.</p>;
  return (
    <pre class="code files-text files-changes" {...scrollable("Changes")}>
      {parts.map(({ value, added, removed }, index) => {
        const lines = value.replace(/\n$/, "").split("\n");
        const shown = added || removed ? lines : shorten(lines, index === 0, index === parts.length - 1);
        const Part = added ? "ins" : removed ? "del" : "span";
        return (
          <Part key={index}>{shown.map((line) => `${added ? "+" : removed ? "−" : " "} ${line}\n`).join("")}</Part>
        );
      })}
    </pre>
  );
}

/** The attributes of a box that scrolls, so that the keyboard can reach it. */
export const scrollable = (label: string) => ({ tabIndex: 0, role: "group" as const, "aria-label": label });
