// Forms in pages and dialogs, and confirmations.
import type { ComponentChildren } from "preact";

import type { ErrorTexts } from "../api/errors.js";
import { Button } from "./button.js";
import { Dialog, openDialog } from "./dialog.js";
import { TextField } from "./fields.js";
import { Notice } from "./parts.js";
import { type FormState, useForm } from "./use-form.js";

interface FormProps<V> {
  form: FormState<V>;
  /** The text of the submit button. */
  action?: string;
  /** More buttons. */
  actions?: ComponentChildren;
  danger?: boolean;
  disabled?: boolean | string;
  children?: ComponentChildren;
}

function submitter<V>({ form, disabled }: FormProps<V>, succeeded?: () => void) {
  return async (event: SubmitEvent) => {
    event.preventDefault();
    event.stopPropagation();
    if (!disabled && (await form.submit(event.currentTarget as HTMLFormElement))) succeeded?.();
  };
}

function Submit<V>({ form, action = "Save", danger, disabled }: FormProps<V>) {
  return (
    <Button type="submit" kind={danger ? "danger" : "primary"} busy={form.busy} disabled={disabled}>
      {action}
    </Button>
  );
}

/** A form within a page. */
export function Form<V>(props: FormProps<V>) {
  return (
    <form class="form" noValidate onSubmit={submitter(props)}>
      {props.children}
      {props.form.error && <Notice tone="bad">{props.form.error}</Notice>}
      <div class="row form-actions">
        <Submit {...props} />
        {props.actions}
      </div>
    </form>
  );
}

/** A form in a dialog, which closes when the submission succeeds. Cancel discards its draft; Escape keeps it. */
export function FormDialog<V>(props: FormProps<V> & { title: string; close: () => void; wide?: boolean }) {
  const { form, close } = props;
  const cancel = () => {
    form.reset();
    close();
  };
  const footer = (
    <>
      {form.error && <Notice tone="bad">{form.error}</Notice>}
      {props.actions && <div class="row spacer">{props.actions}</div>}
      <Button onClick={cancel}>Cancel</Button>
      <Submit {...props} />
    </>
  );
  return (
    <Dialog title={props.title} close={close} wide={props.wide} footer={footer} onSubmit={submitter(props, close)}>
      {props.children}
    </Dialog>
  );
}

interface Confirmation {
  title: string;
  body?: ComponentChildren;
  action: string;
  danger?: boolean;
  /** Text that the user has to type. */
  typed?: string;
  errors?: ErrorTexts;
  run: () => unknown;
}

function Confirm({ title, body, action, danger, typed, errors, run, close }: Confirmation & { close: () => void }) {
  const form = useForm({
    initial: { typed: "" },
    validate: (values) => ({
      typed: typed !== undefined && values.typed.trim() !== typed && `Type ${typed} to confirm.`,
    }),
    submit: async () => void (await run()),
    errors,
  });
  return (
    <FormDialog title={title} form={form} close={close} action={action} danger={danger}>
      {typeof body === "string" ? <p>{body}</p> : body}
      {typed !== undefined && <TextField form={form} name="typed" label={`Type ${typed} to confirm`} />}
    </FormDialog>
  );
}

/** Asks before an action, and shows its failure in the same dialog. */
export function confirm(confirmation: Confirmation): void {
  openDialog((close) => <Confirm {...confirmation} close={close} />);
}
