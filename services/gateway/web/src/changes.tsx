// The lines in which two texts differ, with a little around them.
import { diffLines } from "diff";

/** Lines that are shown around a change. */
const AROUND = 3;

/** Where a part without changes is cut. */
function cut(lines: string[], first: boolean, last: boolean): string[] {
  const head = first ? 0 : AROUND;
  const tail = last ? 0 : AROUND;
  if (lines.length <= head + tail + 1) return lines;
  return [...lines.slice(0, head), "…", ...lines.slice(lines.length - tail)];
}

/** What was removed and added. */
export function Changes({ before, after }: { before: string; after: string }) {
  const parts = diffLines(before, after);
  if (parts.every((part) => !part.added && !part.removed)) return <p class="empty">No differences.</p>;
  return (
    <pre class="changes" tabIndex={0}>
      {parts.flatMap((part, index) => {
        const lines = part.value.replace(/\n$/, "").split("\n");
        const changed = part.added || part.removed;
        const shown = changed ? lines : cut(lines, index === 0, index === parts.length - 1);
        return shown.map((line, number) => (
          <span key={`${index} ${number}`} class={part.added ? "added" : part.removed ? "removed" : "same"}>
            {`${part.added ? "+" : part.removed ? "−" : " "} ${line}\n`}
          </span>
        ));
      })}
    </pre>
  );
}
