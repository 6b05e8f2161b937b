// How the tree and the search present an item.
import { guestKind, guestStatus, isNamed, nodeStatus, type StatusText, storageStatus } from "../state/resources.js";
import { href } from "../state/router.js";
import type { IconName } from "../ui/index.js";
import { guestIcon } from "./guest-menu.js";
import type { Item } from "./tree-model.js";

/** An item's appearance and link. */
export interface Description {
  icon: IconName;
  label: string;
  /** What and where it is. */
  detail?: string;
  href?: string;
  status?: StatusText;
  tags?: string[];
}

/** Describes an item. Its link leads to `tab`, if one is given. */
export function describe(item: Item, tab?: string): Description {
  switch (item.$typeName) {
    case "quorate.usage.v1.GuestResource":
      return {
        icon: guestIcon(item),
        label: isNamed(item) ? `${item.vmid} ${item.name}` : `${item.vmid}`,
        detail: `${guestKind(item)} on ${item.node}`,
        href: href.guest(item.vmid, tab),
        status: guestStatus(item),
        tags: item.tags,
      };
    case "quorate.usage.v1.NodeResource":
      return {
        icon: "node",
        label: item.name,
        detail: "Node",
        href: href.node(item.name, tab),
        status: nodeStatus(item),
      };
    case "quorate.usage.v1.StorageResource":
      return {
        icon: "storage",
        label: item.name,
        detail: `Storage on ${item.node}`,
        href: href.storage(item.node, item.name, tab),
        status: storageStatus(item),
      };
    case "quorate.usage.v1.PoolResource":
      return { icon: "pool", label: item.name, detail: "Pool", href: href.pool(item.name, tab) };
    case "cluster":
      return { icon: "cluster", label: item.name, href: href.cluster() };
    case "tag":
      return { icon: "tag", label: item.name, href: href.cluster("guests", `tag:${item.name}`) };
    case "folder":
      return { icon: "folder", label: item.name };
  }
}
