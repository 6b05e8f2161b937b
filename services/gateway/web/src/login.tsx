// The page for who is not logged in.
import { useState } from "preact/hooks";

import { needsSecondFactor, said } from "./api.js";
import { logIn, reason } from "./session.js";
import { Mark } from "./mark.js";

/** Asks for user and password, and tells the other way in. */
export function Login() {
  const [busy, setBusy] = useState(false);
  const [asksForCode, setAsksForCode] = useState(false);
  const submit = async (event: SubmitEvent) => {
    event.preventDefault();
    const form = new FormData(event.currentTarget as HTMLFormElement);
    const field = (name: string) => String(form.get(name) ?? "");
    setBusy(true);
    try {
      await logIn({ case: "password", value: { user: field("user"), password: field("password") } }, field("code"));
    } catch (error) {
      if (needsSecondFactor(error)) setAsksForCode(true);
      reason.value = said(error);
    }
    setBusy(false);
  };
  return (
    <main class="login">
      <form onSubmit={(event) => void submit(event)}>
        <h1>
          <Mark /> Quorate
        </h1>
        <p class="faint">{location.host}</p>
        <p class="refusal" role="alert">
          {reason.value}
        </p>
        <label>
          User
          <input name="user" autocomplete="username" autocapitalize="off" spellcheck={false} required autofocus />
        </label>
        <label>
          Password
          <input name="password" type="password" autocomplete="current-password" required />
        </label>
        {asksForCode && (
          <label>
            TOTP code or recovery key
            <input name="code" autocomplete="one-time-code" autocapitalize="off" spellcheck={false} />
          </label>
        )}
        <button class="primary" aria-busy={busy} disabled={busy}>
          Log in
        </button>
        <hr />
        <p class="faint">
          Without a password: run <code>pvecm web</code> on any node and open the link that it prints.
        </p>
        <p>
          <a class="faint" href="/licences.txt">Licences</a>
        </p>
      </form>
    </main>
  );
}
