// Controls that the access views share.
import "./access.css";

import type { ComponentChildren } from "preact";

import { readOnly } from "../state/quorum.js";
import { session } from "../state/session.js";
import { Button, confirm, type FormState, type MenuItem, Notice, openDialog, TextField } from "../ui/index.js";
import { change, needsOwnPassword, useAccess, userApi } from "./data.js";

type Render = (close: () => void) => ComponentChildren;

/** The button that opens the dialog for a new entry. */
export function AddButton({
  dialog,
  secondary,
  children,
}: {
  dialog: Render;
  secondary?: boolean;
  children: ComponentChildren;
}) {
  return (
    <Button
      kind={secondary ? undefined : "primary"}
      icon="plus"
      disabled={readOnly.value}
      onClick={() => openDialog(dialog)}
    >
      {children}
    </Button>
  );
}

/** The menu item that opens the dialog of an entry. */
export const editItem = (dialog: Render): MenuItem => ({
  label: "Edit",
  icon: "edit",
  disabled: readOnly.value,
  run: () => openDialog(dialog),
});

/** The menu item that deletes an entry, after a confirmation that states the `effect`. */
export function deleteItem(what: string, effect: string, run: () => Promise<unknown>, action = "Delete"): MenuItem {
  const ask = () =>
    confirm({ title: `${action} ${what}?`, body: effect, action, danger: true, run: () => change(run()) });
  return { label: action, icon: "trash", danger: true, disabled: readOnly.value, run: ask };
}

/** Asks for the caller's password, if changing the credentials of `user` takes it. */
export function OwnPassword<V extends { currentPassword: string }>({
  form,
  user,
}: {
  form: FormState<V>;
  user: string;
}) {
  const own = session.value?.user;
  const account = useAccess((options) => userApi.listUsers({ id: own }, options), [own]).data?.users[0];
  if (!needsOwnPassword(user)) return null;
  if (account?.realmType === "openid") return <Notice>This works within five minutes of your login.</Notice>;
  return (
    <TextField
      form={form}
      name="currentPassword"
      label={user === own ? "Current password" : `Your own password (${own})`}
      type="password"
      autoComplete="current-password"
      required
    />
  );
}

/** What is wrong with a new password and its repetition. */
export function passwordProblems({ password, repeatPassword }: { password: string; repeatPassword: string }) {
  const { length } = [...password];
  return {
    password: length > 0 && (length < 8 || length > 64) && "Use 8 to 64 characters.",
    repeatPassword: password !== repeatPassword && "The passwords differ.",
  };
}
