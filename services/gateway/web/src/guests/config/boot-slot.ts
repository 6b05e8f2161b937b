/** How the boot order follows devices that are added and removed. A detached boot disk keeps its slot and its place. */
import { bootOrder, type Change, type Config, driveKind, isDrive, listedBootOrder, stem, withChanges } from "./model.js";

const isDisk = (config: Config, key: string) => isDrive(key) && driveKind(key, config.get(key)) === "disk";

/** The empty slot from which the VM would boot if a disk were attached there. */
export function vacantBootSlot(config: Config): string | undefined {
  const slot = (listedBootOrder(config) ?? [config.get("bootdisk") ?? ""]).find((key) => isDisk(config, key));
  return slot && !config.has(slot) ? slot : undefined;
}

const withOrder = (config: Config, order: string[]): Change => ({
  boot: withChanges("boot", config.get("boot"), { order: order.join(";") }),
});

/** The change of the boot settings for a new drive. */
export function bootAfterAdding(config: Config, key: string): Change {
  const order = listedBootOrder(config);
  return order && !order.includes(key) ? withOrder(config, [...order, key]) : {};
}

/** The change of the boot settings for a device that is removed. */
export function bootAfterRemoving(config: Config, key: string): Change {
  const order = listedBootOrder(config);
  if (bootOrder(config).find((device) => isDisk(config, device)) === key) return order ? {} : { bootdisk: key };
  const others = order?.filter((other) => other !== key) ?? [];
  return order?.includes(key) ? withOrder(config, others) : {};
}

/** The change of the boot settings for an unused disk that is deleted. After the last one, no slot is kept free. */
export function bootAfterDeleting(config: Config, key: string): Change {
  const [order, slot] = [listedBootOrder(config), vacantBootSlot(config)];
  if (!slot || [...config.keys()].some((other) => other !== key && stem(other) === "unused")) return {};
  if (!order) return { bootdisk: "" };
  const others = order.filter((other) => other !== slot);
  return withOrder(config, others);
}
