// The login page. After an expired login it covers the app, which keeps its state.
import "./login.css";

import { useEffect, useRef, useState } from "preact/hooks";

import { reasonOf } from "../api/errors.js";
import { lastUser, logIn, loginNotice } from "../state/session.js";
import { FieldError, Form, Mark, Notice, SelectField, TextField, useForm } from "../ui/index.js";

/** The realms whose users can have a password. */
const REALMS = [
  { value: "pve", label: "Cluster users (pve)" },
  { value: "pam", label: "root (pam)" },
];

/** The name and the realm of a user ID; a name can itself contain `@`. */
function split(id: string): { user: string; realm?: string } {
  const [, user, realm] = /^(.+)@(pve|pam)$/.exec(id) ?? [];
  return user && realm ? { user, realm } : { user: id };
}

/** Asks for user and password, and for a second factor if the account has one. */
export function Login() {
  const page = useRef<HTMLElement>(null);
  const [needsCode, setNeedsCode] = useState(false);
  const form = useForm({
    initial: { realm: "pve", password: "", code: "", ...split(lastUser.value) },
    errors: {
      LOGIN_REFUSED: ({ metadata, message }) =>
        metadata.user ? message : "The user name, realm or password is wrong.",
      TOO_MANY_ATTEMPTS: ({ metadata }) => `Too many failed logins. Retry in ${metadata.seconds} s.`,
      NOT_QUORATE: "This node has no quorum, so it cannot complete this login. Try another node.",
    },
    async submit({ password, code, ...typed }) {
      const { user, realm = typed.realm } = split(typed.user.trim());
      try {
        await logIn({ case: "password", value: { user: `${user}@${realm}`, password } }, needsCode ? code : "");
      } catch (error) {
        if (reasonOf(error) === "SECOND_FACTOR_REQUIRED") return setNeedsCode(true);
        // The message says whether the code is wrong or locked; its remedy names a command.
        const cause = needsCode && /(the TOTP code|TOTP is locked|too many wrong second)[^;]*/.exec(String(error))?.[0];
        if (!cause) throw error;
        const remedy = cause.startsWith("TOTP")
          ? " Use a recovery key."
          : cause.startsWith("too")
            ? " Retry in an hour."
            : "";
        throw new FieldError("code", `${cause.charAt(0).toUpperCase()}${cause.slice(1)}.${remedy}`);
      }
    },
  });
  useEffect(() => {
    const inputs = [...(page.current?.querySelectorAll("input") ?? [])];
    inputs.find((input) => !input.value)?.focus();
  }, [needsCode]);
  return (
    <main class="login" ref={page}>
      <div class="login-card stack">
        <div>
          <h1>
            <Mark /> Quorate
          </h1>
          <p class="muted">{location.host}</p>
        </div>
        {loginNotice.value && <Notice tone="warn">{loginNotice.value}</Notice>}
        <Form form={form} action="Log in">
          <TextField form={form} name="user" label="User name" autoComplete="username" required />
          <TextField
            form={form}
            name="password"
            label="Password"
            type="password"
            autoComplete="current-password"
            required
          />
          <SelectField form={form} name="realm" label="Realm" options={REALMS} />
          {needsCode && (
            <TextField
              form={form}
              name="code"
              label="TOTP code or recovery key"
              hint="This account has a second factor."
              autoComplete="one-time-code"
              required
            />
          )}
        </Form>
        <p class="login-help muted">
          No password yet? Run <code>pvecm web</code> on a node and open the link that it prints.
        </p>
      </div>
      <a href="/licences.txt">Licenses</a>
    </main>
  );
}
