// The acceptance that a synchronous job needs for UEFI variables and TPM state.
import { CheckField, type FormState } from "../ui/index.js";
import type { Settings } from "./api.js";

/** The key of the acceptance in a job's settings. */
export const ASYNC_STATE = "async-efi-tpm";
/** The keys of the disks that need it. */
export const STATE_DISKS = ["efidisk0", "tpmstate0"];

/** The settings of a new synchronous job. */
export const syncJob = (target: string, asyncState: boolean): Settings => ({
  target,
  mode: "sync",
  ...(asyncState && { [ASYNC_STATE]: "1" }),
});

/** The checkbox. */
export function AsyncStateField<V extends { asyncState: boolean }>(props: { form: FormState<V>; required?: boolean }) {
  return (
    <CheckField
      {...props}
      name="asyncState"
      label="Accept a delay for UEFI and TPM state"
      hint="It is copied within a second of each change, so a failover can lose the latest one."
    />
  );
}
