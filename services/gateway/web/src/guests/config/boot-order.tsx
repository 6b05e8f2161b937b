/** The boot order of a VM. */
import { Button, FormDialog, openDialog, useForm } from "../../ui/index.js";
import { showVolume } from "./disks.js";
import { bootCandidates, bootOrder, isDrive, withChanges } from "./model.js";
import { isNic, showNic } from "./nics.js";
import type { Setting } from "./settings.js";
import { CHANGE_ERRORS, type Subject, save } from "./store.js";

function BootOrderDialog({ subject, close }: { subject: Subject; close: () => void }) {
  const config = subject.state.next;
  const active = bootOrder(config).filter((key) => config.has(key));
  const form = useForm({
    initial: { order: [...new Set([...active, ...bootCandidates(config)])], enabled: active },
    validate: ({ enabled }) => ({ order: enabled.length === 0 && "Select at least one device." }),
    errors: CHANGE_ERRORS,
    submit: ({ order, enabled }) =>
      save(subject, ["boot"], ({ next }) => {
        const devices = order.filter((key) => enabled.includes(key)).join(";");
        return { boot: withChanges("boot", next.get("boot"), { legacy: "", order: devices }) };
      }),
  });
  const { order, enabled } = form.values;
  const move = (key: string, to: number) => {
    const rest = order.filter((other) => other !== key);
    form.set("order", [...rest.slice(0, to), key, ...rest.slice(to)]);
  };
  const toggle = (key: string) =>
    form.set("enabled", enabled.includes(key) ? enabled.filter((other) => other !== key) : [...enabled, key]);
  const show = (key: string) => (isDrive(key) ? showVolume : isNic(key) ? showNic : undefined)?.(key, config.get(key));
  return (
    <FormDialog title="Edit Boot order" form={form} close={close}>
      <p class="muted">
        {order.length
          ? "The VM tries the selected devices from top to bottom."
          : "The VM has no disk, CD drive or NIC."}
      </p>
      <ol class="config-boot">
        {order.map((key, index) => (
          <li key={key}>
            <label class="check">
              <input type="checkbox" checked={enabled.includes(key)} onChange={() => toggle(key)} />
              <span class="mono">{key}</span> <span class="muted">{show(key)}</span>
            </label>
            <Button small label={`Move ${key} up`} disabled={index === 0} onClick={() => move(key, index - 1)}>
              Up
            </Button>
            <Button
              small
              label={`Move ${key} down`}
              disabled={index === order.length - 1}
              onClick={() => move(key, index + 1)}
            >
              Down
            </Button>
          </li>
        ))}
      </ol>
    </FormDialog>
  );
}

/** The row for the boot order. */
export const bootOrderRow = (subject: Subject): Setting => ({
  label: "Boot order",
  keys: ["boot", "bootdisk"],
  show: (config) =>
    bootOrder(config)
      .filter((key) => config.has(key))
      .join(", then ") || "No device",
  edit: () => openDialog((close) => <BootOrderDialog subject={subject} close={close} />),
});
