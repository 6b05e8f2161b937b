/** Adding and removing the devices of a guest. */
import { isRunning } from "../../state/resources.js";
import { confirm, type MenuItem } from "../../ui/index.js";
import { bootAfterAdding, bootAfterRemoving } from "./boot-slot.js";
import { type Change, type ConfigState, freeKey, isDrive, stem } from "./model.js";
import { CHANGE_ERRORS, mayChange, type Subject, save } from "./store.js";

/**
 * A change of the boot settings, as far as it can be made. The order of a running VM is left alone, as that would turn a
 * hot-plugged device into a pending change.
 */
export const permitted = ({ guest }: Subject, boot: Change): Change =>
  Object.keys(boot).some((key) => (key === "boot" && isRunning(guest)) || !mayChange(guest, key)) ? {} : boot;

/** The change that puts a device into the first free slot of a kind, or into the `preferred` one if that is of this kind. */
export function added(subject: Subject, state: ConfigState, prefix: string, value: string, preferred = ""): Change {
  const key = preferred && stem(preferred) === prefix ? preferred : freeKey(state, prefix);
  if (!key) throw new Error(`All ${prefix} slots of this guest are in use.`);
  const boots = isDrive(key) && !value.includes(":cloudinit");
  return { [key]: value, ...(boots && permitted(subject, bootAfterAdding(state.next, key))) };
}

/** The menu item that removes a device, after a confirmation. */
export function removal(subject: Subject, key: string, what: string, body: string, action = "Remove"): MenuItem {
  const run = () =>
    save(subject, [key], (state) => ({ [key]: "", ...permitted(subject, bootAfterRemoving(state.next, key)) }));
  return {
    label: `${action}…`,
    icon: "minus",
    danger: true,
    run: () => confirm({ title: `${action} ${what} ${key}?`, body, action, danger: true, errors: CHANGE_ERRORS, run }),
  };
}
