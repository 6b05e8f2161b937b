/** Adding and removing the devices of a guest. */
import { isRunning } from "../../state/resources.js";
import { confirm, type MenuItem } from "../../ui/index.js";
import { type Change, type ConfigState, freeKey, isDrive, listedBootOrder, withChanges } from "./model.js";
import { CHANGE_ERRORS, mayChange, type Subject, save } from "./store.js";

/**
 * Keeps an explicit boot order in step with a device that is added or removed. The order of a running VM is left alone,
 * as that would turn a hot-plugged device into a pending change.
 */
function followBootOrder({ guest }: Subject, state: ConfigState, key: string, isPresent: boolean): Change {
  const order = listedBootOrder(state.next);
  if (!order || order.includes(key) === isPresent || isRunning(guest) || !mayChange(guest, "boot")) return {};
  const next = isPresent ? [...order, key] : order.filter((other) => other !== key);
  return { boot: withChanges("boot", state.next.get("boot"), { order: next.join(";") }) };
}

/** The change that puts a device into the first free slot of a kind. */
export function added(subject: Subject, state: ConfigState, prefix: string, value: string): Change {
  const key = freeKey(state, prefix);
  if (!key) throw new Error(`All ${prefix} slots of this guest are in use.`);
  const boots = isDrive(key) && !value.includes(":cloudinit");
  return { [key]: value, ...(boots && followBootOrder(subject, state, key, true)) };
}

/** The menu item that removes a device, after a confirmation. */
export function removal(subject: Subject, key: string, what: string, body: string, action = "Remove"): MenuItem {
  const run = () => save(subject, [key], (state) => ({ [key]: "", ...followBootOrder(subject, state, key, false) }));
  return {
    label: `${action}…`,
    icon: "minus",
    danger: true,
    run: () => confirm({ title: `${action} ${what} ${key}?`, body, action, danger: true, errors: CHANGE_ERRORS, run }),
  };
}
