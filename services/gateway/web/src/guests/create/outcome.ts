/** What follows the submission of a creation form, whose dialog the user may close while the task runs. */
import { useEffect, useRef } from "preact/hooks";

import { errorText } from "../../api/errors.js";
import { href, navigate } from "../../state/router.js";
import { toast } from "../../ui/index.js";
import { CREATE_ERRORS } from "./submit.js";

/** Props of the creation dialogs. */
export interface CreateProps {
  close: () => void;
  node?: string;
  pool?: string;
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
      if (!isOpen.current) toast(`The guest was not created. ${errorText(error, CREATE_ERRORS)}`, "bad");
      throw error;
    }
  };
}

/** The key of a form's draft. Each place that the form is opened from has its own, as it presets node and pool. */
export const draftOf = (kind: string, { node = "", pool = "" }: CreateProps) => `create-${kind}-${node}-${pool}`;

/** Shown while a creation runs. */
export const RUNNING = "Creating the guest. This continues as a task if you close the dialog.";
