// The login page. After an expired login it covers the app, which keeps its state.
import "./login.css";

import { useEffect, useRef, useState } from "preact/hooks";

import { type Realm, TicketService } from "../../gen/quorate/access/v1/ticket_pb.js";
import { client } from "../api/client.js";
import { reasonOf } from "../api/errors.js";
import { manualHref } from "../shell/help.js";
import { lastUser, logIn, loginNotice } from "../state/session.js";
import { FieldError, Form, Mark, Notice, SelectField, TextField, useForm } from "../ui/index.js";
import { begin, challenge, finish } from "./openid.js";

/** Offered until the node has listed its realms. */
const BUILT_IN = [
  { id: "pam", comment: "Host accounts" },
  { id: "pve", comment: "Cluster users" },
];

/** The name and the realm of a user ID; a name can itself contain `@`. */
function split(id: string, isRealm: (name: string) => boolean): { user: string; realm?: string } {
  const [, user, realm] = /^(.+)@([^@]+)$/.exec(id) ?? [];
  return user && realm && isRealm(realm) ? { user, realm } : { user: id };
}

/** Asks for user and password or leaves for an OpenID provider, and asks for a second factor if the account has one. */
export function Login() {
  const page = useRef<HTMLElement>(null);
  const [hasFactor, setHasFactor] = useState(false);
  const [listed, setListed] = useState<Realm[]>();
  const realms = listed ?? BUILT_IN;
  const needsCode = hasFactor || Boolean(challenge.value);
  const providerOf = (name: string) => listed?.find(({ id, type }) => id === name && type === "openid");
  const form = useForm({
    initial: { realm: "pve", password: "", code: "", ...split(lastUser.value, () => true) },
    errors: {
      LOGIN_REFUSED: ({ metadata, message }) =>
        metadata.user || message.includes("OpenID") ? message : "The user name, realm or password is wrong.",
      TOO_MANY_ATTEMPTS: ({ metadata }) => `Too many failed logins. Retry in ${metadata.seconds} s.`,
      NOT_QUORATE: "This node has no quorum, so it cannot complete this login. Try another node.",
    },
    async submit({ password, code, ...typed }) {
      // A realm with a dot can also be the domain of an e-mail address, which must not redirect the password.
      const isRealm = (name: string) =>
        name === typed.realm || (!name.includes(".") && realms.some(({ id }) => id === name));
      const { user, realm = typed.realm } = split(typed.user.trim(), isRealm);
      const provider = providerOf(typed.realm) ?? providerOf(realm);
      try {
        if (challenge.value) await finish({ challenge: challenge.value, secondFactor: code });
        else if (provider) await begin(provider);
        else await logIn({ case: "password", value: { user: `${user}@${realm}`, password } }, needsCode ? code : "");
      } catch (error) {
        if (reasonOf(error) === "SECOND_FACTOR_REQUIRED") return setHasFactor(true);
        // The message says whether the code is wrong or locked; its remedy names a command.
        const cause = needsCode && /(the TOTP code|TOTP is locked|too many wrong second)[^;]*/.exec(String(error))?.[0];
        if (!cause) {
          challenge.value = "";
          throw error;
        }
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
    client(TicketService)
      .listRealms({})
      .then(
        (response) => setListed(response.realms),
        () => undefined,
      );
  }, []);
  useEffect(() => {
    const preferred = listed?.find(({ isDefault }) => isDefault);
    if (preferred && !lastUser.value && !form.dirty) form.set("realm", preferred.id);
  }, [listed]);
  const isExternal = Boolean(providerOf(form.values.realm)) && !challenge.value;
  const options = realms.map(({ id, comment }) => ({ value: id, label: comment ? `${comment} (${id})` : id }));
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
        <Form form={form} action={isExternal ? "Continue to the provider" : "Log in"}>
          {!isExternal && !challenge.value && (
            <>
              <TextField form={form} name="user" label="User name" autoComplete="username" required />
              <TextField
                form={form}
                name="password"
                label="Password"
                type="password"
                autoComplete="current-password"
                required
              />
            </>
          )}
          {!challenge.value && <SelectField form={form} name="realm" label="Realm" options={options} />}
          {needsCode && !isExternal && (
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
      <div class="row">
        <a href={manualHref("guide/web-ui.md#log-in")}>Help</a>
        <a href="/licences.txt">Licenses</a>
      </div>
    </main>
  );
}
