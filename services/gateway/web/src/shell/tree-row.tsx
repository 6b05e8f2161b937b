// One row of the resource tree.
import { inMaintenance } from "../state/resources.js";
import { route } from "../state/router.js";
import { Icon } from "../ui/icon.js";
import { Badge, Tag } from "../ui/parts.js";
import { describe } from "./describe.js";
import { type Item, idOf, type Row } from "./tree-model.js";

/** Moving between objects of one kind keeps the tab. */
export const present = (item: Item) =>
  describe(item, idOf(item).startsWith(`${route.value.kind}/`) ? route.value.tab : undefined);

/** As it reads a signal, Preact renders it again only if that or one of its props changes. */
export function TreeRow(
  row: Omit<Row, "parent"> & { branch?: string; index: number; isCurrent: boolean; isActive: boolean },
) {
  const { item, level, expanded, index, isCurrent, isActive } = row;
  const { icon, label, href, status, tags = [] } = present(item);
  const isStorage = item.$typeName === "quorate.usage.v1.StorageResource";
  const text = isStorage && row.branch !== item.node ? `${label} (${item.node})` : label;
  // A healthy node or storage needs no mark, and neither does a stopped guest.
  const dot = status && status.tone !== "off" && (status.tone !== "good" || "vmid" in item) && status.tone;
  const classes = ["tree-row", `level-${level}`, isActive && "active", status?.tone === "off" && "idle"];
  const aria = {
    role: "treeitem" as const,
    "aria-level": level,
    "aria-posinset": row.position,
    "aria-setsize": row.siblings,
    "aria-expanded": expanded,
    "aria-selected": isCurrent,
  };
  return (
    <a
      id={`tree-${index}`}
      class={classes.filter(Boolean).join(" ")}
      href={href}
      tabIndex={-1}
      data-index={index}
      title={status && `${text}: ${status.text}`}
      {...aria}
    >
      {level === 2 && <span class="twisty">{expanded !== undefined && <Icon name="chevron-right" />}</span>}
      <span class="tree-icon">
        <Icon name={icon} />
        {dot && <span class={`dot ${dot}`} />}
      </span>
      <span class="tree-label">{text}</span>
      {status && <span class="sr-only">, {status.text}</span>}
      <span class="tree-tags">
        {item.$typeName === "quorate.usage.v1.NodeResource" && inMaintenance(item) && (
          <Badge tone="warn">Maintenance</Badge>
        )}
        {tags.slice(0, 3).map((tag) => (
          <Tag key={tag} name={tag} />
        ))}
      </span>
      {expanded === false && <span class="tree-count">{row.size}</span>}
    </a>
  );
}
