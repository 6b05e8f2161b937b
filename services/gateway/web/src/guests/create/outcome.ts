/** What follows the submission of a creation form, whose dialog the user may close while the task runs. */
import { useEffect, useRef } from "preact/hooks";

import { errorText, isUncertain } from "../../api/errors.js";
import { findGuest } from "../../state/resources.js";
import { href, navigate } from "../../state/router.js";
import { toast } from "../../ui/index.js";
import { createOnce } from "./attempt.js";
import type { Common } from "./plan.js";
import { arrival, CREATE_ERRORS, nextVmid } from "./submit.js";

/** Props of the creation dialogs. */
export interface CreateProps {
  close: () => void;
  node?: string;
  pool?: string;
}

/** Runs `create` with a VMID in the values, and returns that VMID. A retry creates no second guest. */
export async function once<V extends Common>(values: V, create: (values: V) => Promise<unknown>): Promise<number> {
  const { vmid, isRepeated } = await createOnce(
    {
      name: values.name.trim(),
      vmid: Number(values.vmid),
      nextVmid,
      create: (vmid) => create({ ...values, vmid: String(vmid) }),
      find: (vmid) => arrival(vmid).then(() => findGuest(vmid)),
    },
    sessionStorage,
  );
  // The earlier attempt may have failed before the last step of its setup.
  const missing = values.ha && !findGuest(vmid)?.haState ? " It is not protected yet: add it to HA." : "";
  if (isRepeated) toast(`The earlier attempt has already created guest ${vmid}.${missing}`, "warn");
  return vmid;
}

/** Returns a function that awaits a creation, and then shows the guest. After the dialog is closed, it only reports a failure. */
export function useOutcome(): (creation: Promise<number>) => Promise<void> {
  const isOpen = useRef(true);
  useEffect(
    () => () => {
      isOpen.current = false;
    },
    [],
  );
  return async (creation) => {
    try {
      const vmid = await creation;
      if (isOpen.current) navigate(href.guest(vmid));
    } catch (error) {
      if (!isOpen.current)
        toast(
          `The guest ${isUncertain(error) ? "may not have been" : "was not"} created. ${errorText(error, CREATE_ERRORS)}`,
          "bad",
        );
      throw error;
    }
  };
}

/** The key of a form's draft. Each place that the form is opened from has its own, as it presets node and pool. */
export const draftOf = (kind: string, { node = "", pool = "" }: CreateProps) => `create-${kind}-${node}-${pool}`;

/** Shown while a creation runs. */
export const RUNNING = "Creating the guest. This continues as a task if you close the dialog.";
