// A guest's icon and menu, for the tree and the list.
import { signal } from "@preact/signals";

import type { GuestResource } from "../../gen/quorate/usage/v1/usage_pb.js";
import { isContainer } from "../state/resources.js";
import type { IconName, MenuItem } from "../ui/index.js";

/** The icon of a VM, container or template. */
export const guestIcon = (guest: GuestResource): IconName =>
  guest.template ? "template" : isContainer(guest) ? "container" : "vm";

/** The actions on a guest; none until `loadGuestMenu` has finished. */
export const guestMenu = signal<(guest: GuestResource) => MenuItem[]>(() => []);

/** Loads the code of the actions, which the first view does not wait for. */
export async function loadGuestMenu(): Promise<void> {
  const reload: MenuItem[] = [{ label: "Reload to get the actions", icon: "refresh", run: () => location.reload() }];
  guestMenu.value = await import("../guests/actions/menu.js").then(
    (module) => module.guestMenu,
    () => () => reload,
  );
}
