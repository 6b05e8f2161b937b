// Links to the manual, which the node serves itself.
import { buttonClass } from "../ui/button.js";
import { Icon } from "../ui/icon.js";

/** A page below `docs/`, or one of its headings. A test of the checklist finds each such literal, and checks its target. */
export type Topic = `${"guide" | "reference"}/${string}.md${"" | `#${string}`}`;

/** The address of a topic on this node. */
export const manualHref = (topic: Topic): string => `/manual/${topic.replace(".md", ".html")}`;

/** Opens a topic in a tab of its own, so that forms, uploads and consoles stay open. */
export function Help({ topic }: { topic: Topic }) {
  return (
    <a
      class={buttonClass({ kind: "ghost" }, true)}
      href={manualHref(topic)}
      target="_blank"
      rel="noopener"
      aria-label="Help"
      title="Help on this page"
    >
      <Icon name="help" />
    </a>
  );
}
