// Logins by OpenID Connect: the way to the provider, and back.
import type { MessageInitShape } from "@bufbuild/protobuf";
import { signal } from "@preact/signals";

import { type FinishOpenIdLoginRequestSchema, RealmService } from "../../gen/quorate/access/v1/realm_pb.js";
import type { Realm } from "../../gen/quorate/access/v1/ticket_pb.js";
import { client } from "../api/client.js";
import { errorText } from "../api/errors.js";
import { logIn, loginNotice } from "../state/session.js";

const OPTIONS = { timeoutMs: 30_000 };
const PENDING = "openid";

/** Set while a user whom the provider has accepted still needs a second factor. */
export const challenge = signal("");

/** Leaves for the realm's provider. Only this tab knows the binding, so no other browser can finish the login. */
export async function begin({ id, redirectSuffix }: Realm): Promise<void> {
  const binding = crypto.randomUUID();
  const request = { realm: id, redirectUrl: location.origin + redirectSuffix, binding };
  const { url } = await client(RealmService).beginOpenIdLogin(request, OPTIONS);
  sessionStorage.setItem(PENDING, JSON.stringify({ binding, page: location.hash }));
  location.assign(url);
}

/** Starts the session, or sets the challenge. */
export async function finish(request: MessageInitShape<typeof FinishOpenIdLoginRequestSchema>): Promise<void> {
  const { login } = await client(RealmService).finishOpenIdLogin({ ...request, handover: true }, OPTIONS);
  if (login && !login.needsSecondFactor) await logIn({ case: "handover", value: login.ticket });
  challenge.value = login?.needsSecondFactor ? login.ticket : "";
}

/** Continues after the provider's redirect, whose parameters it removes from the history. */
export async function resume(): Promise<void> {
  const { state, code, iss: issuer, error, realm } = Object.fromEntries(new URLSearchParams(location.search));
  const { binding, page = "" } = JSON.parse(sessionStorage.getItem(PENDING) ?? "{}");
  sessionStorage.removeItem(PENDING);
  history.replaceState(null, "", location.pathname + page);
  dispatchEvent(new HashChangeEvent("hashchange"));
  if (!binding) loginNotice.value = "This login was not begun in this tab. Log in again.";
  else if (!code) loginNotice.value = `The provider rejected the login: ${error?.slice(0, 64) ?? "it sent no code"}.`;
  else {
    // The URL at which the response arrived, not the one that was requested: it identifies the provider.
    const redirectUrl = location.origin + (realm ? `/?realm=${realm}` : "");
    await finish({ state, code, issuer, redirectUrl, binding }).catch((failed: unknown) => {
      loginNotice.value = errorText(failed);
    });
  }
}
