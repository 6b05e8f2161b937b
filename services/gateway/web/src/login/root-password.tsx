// Asking for the host's root password, for the actions that a login alone may not take.
import type { ErrorTexts } from "../api/errors.js";
import { session } from "../state/session.js";
import { FormDialog, type FormState, openDialog, TextField, useForm } from "../ui/index.js";

/** Texts for a rejected root password. */
export const ROOT_ERRORS: ErrorTexts = {
  LOGIN_REFUSED: ({ message }) =>
    message.includes("password_join")
      ? `${session.value?.node} is set up not to accept its root password. Use a shell on a node.`
      : `The password is wrong, or root cannot log in to ${session.value?.node} with a password.`,
  TOO_MANY_ATTEMPTS: ({ metadata: { seconds } }) =>
    `Too many wrong passwords. Retry in ${seconds ? `${seconds} s` : "five minutes"}.`,
};

/** Puts these texts beside the field. */
export const ROOT_FIELDS = { LOGIN_REFUSED: "rootPassword", TOO_MANY_ATTEMPTS: "rootPassword" } as const;

/** The field. `why` says what makes the action need it. */
export function RootPassword<V extends { rootPassword: string }>({ form, why }: { form: FormState<V>; why: string }) {
  return (
    <TextField
      form={form}
      name="rootPassword"
      label={`Root password of ${session.value?.node}`}
      hint={`${why} Enter the password of the host's system account; it is not stored.`}
      type="password"
      autoComplete="off"
      required
    />
  );
}

interface Deletion {
  title: string;
  body: string;
  why: string;
  run: (rootPassword: string) => Promise<unknown>;
}

function ConfirmAsRoot({ title, body, why, run, close }: Deletion & { close: () => void }) {
  const form = useForm({
    initial: { rootPassword: "" },
    errors: ROOT_ERRORS,
    fields: ROOT_FIELDS,
    submit: ({ rootPassword }) => run(rootPassword),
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
