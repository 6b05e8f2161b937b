// Asking for the host's root password, for the actions that a login alone may not take.
import { useRef } from "preact/hooks";

import type { ErrorTexts } from "../api/errors.js";
import type { RootProof } from "../api/root-password.js";
import { session } from "../state/session.js";
import { FormDialog, type FormState, openDialog, TextField, useForm } from "../ui/index.js";

/** Texts for a rejected root password. */
export const ROOT_ERRORS: ErrorTexts = {
  LOGIN_REFUSED: ({ message }) =>
    message.includes("password_join")
      ? `${session.value?.node} is set up not to accept its root password. Use a shell on a node.`
      : message.includes("root@pam cannot log in")
        ? message
        : `The password is wrong, or root cannot log in to ${session.value?.node} with a password.`,
  SECOND_FACTOR_REQUIRED: ({ message }) =>
    message.includes("too many")
      ? "The second factor of root@pam is locked after too many wrong codes."
      : "Enter an unused TOTP code or recovery key of root@pam.",
  TOO_MANY_ATTEMPTS: ({ metadata: { seconds } }) =>
    `Too many wrong passwords. Retry in ${seconds ? `${seconds} s` : "five minutes"}.`,
};

/** Puts these texts beside the field. */
export const ROOT_FIELDS: Record<string, keyof RootProof> = {
  LOGIN_REFUSED: "rootPassword",
  TOO_MANY_ATTEMPTS: "rootPassword",
  SECOND_FACTOR_REQUIRED: "rootCode",
};

/** The initial values of the fields. */
export const NO_PROOF = { rootPassword: "", rootCode: "" };

/** The field, and one for the second factor once the node requires it. `why` says what makes the action need them. */
export function RootPassword<V extends typeof NO_PROOF>({ form, why }: { form: FormState<V>; why: string }) {
  const needsCode = useRef(false);
  needsCode.current ||= Boolean(form.errors.rootCode);
  return (
    <>
      <TextField
        form={form}
        name="rootPassword"
        label={`Root password of ${session.value?.node}`}
        hint={`${why} Enter the password of the host's system account; it is not stored.`}
        type="password"
        autoComplete="off"
        required
      />
      {needsCode.current && (
        <TextField form={form} name="rootCode" label="Second factor of root@pam" autoComplete="one-time-code" />
      )}
    </>
  );
}

interface Deletion {
  title: string;
  body: string;
  why: string;
  run: (proof: RootProof) => Promise<unknown>;
}

function ConfirmAsRoot({ title, body, why, run, close }: Deletion & { close: () => void }) {
  const form = useForm({
    initial: NO_PROOF,
    errors: ROOT_ERRORS,
    fields: ROOT_FIELDS,
    submit: run,
  });
  return (
    <FormDialog title={title} form={form} close={close} action="Delete" danger>
      <p>{body}</p>
      <RootPassword form={form} why={why} />
    </FormDialog>
  );
}

/** Confirms a deletion with the root password. */
export const deleteAsRoot = (deletion: Deletion) =>
  openDialog((close) => <ConfirmAsRoot {...deletion} close={close} />);
