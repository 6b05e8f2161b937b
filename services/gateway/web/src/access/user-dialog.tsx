// The dialogs for a user's settings and password.
import { useState } from "preact/hooks";

import type { User } from "../../gen/quorate/access/v1/user_pb.js";
import { changedFields, existing, rebasedList } from "../api/edits.js";
import { can } from "../state/permissions.js";
import { loginNotice, renew, session } from "../state/session.js";
import {
  Advanced,
  CheckField,
  ChecksField,
  FieldRow,
  FormDialog,
  Notice,
  SelectField,
  TextField,
  toast,
  useForm,
} from "../ui/index.js";
import { change, dateOf, expiryOf, permissionApi, useAccess, userApi } from "./data.js";
import { OwnPassword, passwordProblems } from "./parts.js";

const ROLES = [
  { value: "", label: "None: grant permissions separately" },
  { value: "PVEAuditor", label: "Auditor: sees everything" },
  { value: "Administrator", label: "Administrator" },
];

/** Creates a user, or edits `user`. */
export function UserDialog({ user, close }: { user?: User; close: () => void }) {
  const known = useAccess((options) => userApi.listGroups({}, options)).data?.groups.map(({ id }) => id) ?? [];
  // If granting the role fails, a retry must not create the user again.
  const [created, setCreated] = useState(false);
  const { id = "", firstName = "", lastName = "", email = "", comment = "", enabled = true, groups = [] } = user ?? {};
  const initial = {
    user: id,
    password: "",
    repeatPassword: "",
    role: "",
    firstName,
    lastName,
    email,
    comment,
    enabled,
    groups,
    expires: dateOf(user?.expires),
  };
  const form = useForm({
    initial,
    validate: passwordProblems,
    fields: { ACCESS_ENTRY_EXISTS: "user" },
    async submit({ user: typed, password, repeatPassword: _, role, groups: names, expires, ...texts }) {
      const name = typed.trim();
      const wanted = async () =>
        user ? rebasedList(groups, names, existing((await userApi.listUsers({ id })).users[0]).groups) : names;
      const settings = {
        ...(user ? changedFields(initial, texts) : texts),
        expires: expiryOf(expires, initial.expires),
        groups: String(names) === String(groups) ? undefined : { names: await wanted() },
      };
      if (user || created) await change(userApi.updateUser({ user: name, settings }));
      else await change(userApi.createUser({ user: name, settings, password }));
      setCreated(!user);
      if (role) await change(permissionApi.updateAcl({ path: "/", roles: [role], users: [name] }));
    },
  });
  const groupOptions = [...new Set([...known, ...groups])].map((value) => ({
    value,
    label: value,
    disabled: !can(`/access/groups/${value}`, "User.Modify"),
  }));
  const details = (
    <>
      <FieldRow>
        <TextField form={form} name="firstName" label="First name" />
        <TextField form={form} name="lastName" label="Last name" />
      </FieldRow>
      <FieldRow>
        <TextField form={form} name="email" label="E-mail" type="email" />
        <TextField form={form} name="expires" label="Expires" type="date" min="1970-01-03" hint="Empty: never." />
      </FieldRow>
      <TextField form={form} name="comment" label="Comment" />
      <CheckField
        form={form}
        name="enabled"
        label="Enabled"
        hint="Disabling a user ends its sessions and suspends its API tokens."
        disabled={id === session.value?.user}
      />
    </>
  );
  return (
    <FormDialog title={user ? `Edit user ${id}` : "Add user"} form={form} close={close} action={user ? "Save" : "Add"}>
      {!user && (
        <>
          <TextField
            form={form}
            name="user"
            label="User name"
            hint="Such as alice for the realm pve, or alice@REALM."
            required
            disabled={created}
          />
          <FieldRow>
            <TextField
              form={form}
              name="password"
              label="Password"
              type="password"
              hint="For the realm pve. Without one, only API tokens work."
              disabled={created}
            />
            <TextField form={form} name="repeatPassword" label="Repeat password" type="password" disabled={created} />
          </FieldRow>
          {can("/", "Permissions.Modify") && (
            <SelectField form={form} name="role" label="Role on the whole cluster" options={ROLES} />
          )}
        </>
      )}
      {groupOptions.length > 0 && <ChecksField form={form} name="groups" label="Groups" options={groupOptions} />}
      {user ? details : <Advanced title="Name, expiry and comment">{details}</Advanced>}
    </FormDialog>
  );
}

/** Sets the password of a user. */
export function PasswordDialog({ user, close }: { user: string; close: () => void }) {
  const isSelf = user === session.value?.user;
  const form = useForm({
    initial: { currentPassword: "", password: "", repeatPassword: "" },
    validate: passwordProblems,
    async submit({ currentPassword, password }) {
      await change(userApi.setPassword({ user, password, currentPassword }));
      if (!isSelf) return toast(`The password of ${user} was changed.`);
      await renew();
      loginNotice.value = "Your password was changed. Log in with the new one.";
    },
  });
  return (
    <FormDialog
      title={isSelf ? "Change password" : `Set password of ${user}`}
      form={form}
      close={close}
      action={isSelf ? "Change password" : "Set password"}
    >
      <OwnPassword form={form} user={user} />
      <TextField form={form} name="password" label="New password" type="password" hint="8 to 64 characters." required />
      <TextField form={form} name="repeatPassword" label="Repeat new password" type="password" required />
      <Notice>{isSelf ? "All your sessions end, including this one." : "All sessions of this user end."}</Notice>
    </FormDialog>
  );
}
