// Who is logged in: begun by a link or a password, kept alive while the page is open, taken along to another node.
import { signal } from "@preact/signals";

import { Role, type Session } from "../gen/quorate/gateway/v1/access_pb.js";
import { READ, access, isLoggedOut, said } from "./api.js";

/** The session; `null`: nobody is logged in; `undefined`: not known yet. */
export const session = signal<Session | null | undefined>(undefined);
/** Why somebody has to log in, if it is worth saying. */
export const reason = signal("");

/** How often an open page asks for its session, which gives it a new end. */
const RENEWAL = 60_000;

/** Whether the user may change things at all. */
export function isAdministrator(): boolean {
  return session.value?.role === Role.ADMINISTRATOR;
}

/** What stands behind the `#` of the address, once: nobody else learns of it, and it does not stay in the history. */
function secretOf(name: "login" | "continue"): string | undefined {
  const secret = location.hash.match(new RegExp(`^#${name}=([\\w.-]+)$`))?.[1];
  if (secret) window.history.replaceState(null, "", location.pathname);
  return secret;
}

/** Logs in with what the address brought, or finds the session that the cookie has. */
export async function begin(): Promise<void> {
  const link = secretOf("login");
  const handover = secretOf("continue");
  try {
    if (link) return void (await logIn({ case: "link", value: link }));
    if (handover) return void (await logIn({ case: "handover", value: handover }));
  } catch (error) {
    reason.value = said(error);
  }
  await renew();
}

// A link that is opened where the page is open already changes the address alone.
addEventListener("hashchange", () => /^#(login|continue)=/.test(location.hash) && location.reload());

/** A proof as LogInRequest has it. */
type Proof =
  | { case: "link" | "handover"; value: string }
  | { case: "password"; value: { user: string; password: string } };

/** Begins a session; throws what the node says against it. */
export async function logIn(proof: Proof, secondFactor = ""): Promise<void> {
  const headers = { "quorate-second-factor": secondFactor.replace(/[^!-~]/g, "") };
  const answer = await access.logIn({ proof }, { timeoutMs: READ, headers });
  reason.value = "";
  session.value = answer.session ?? null;
}

/** Asks for the session again. Without an answer nothing changes. */
export async function renew(): Promise<void> {
  try {
    session.value = (await access.getSession({}, { timeoutMs: READ })).session ?? null;
  } catch (error) {
    if (isLoggedOut(error)) ended();
    else if (session.value === undefined) {
      reason.value = said(error);
      session.value = null;
    }
  }
}

/** Says that the session is over, if there was one. */
export function ended(): void {
  if (session.value) reason.value = "Your session has ended.";
  session.value = null;
}

/** Ends the session. */
export async function logOut(): Promise<void> {
  const answer = await access.logOut({}, { timeoutMs: READ });
  reason.value = answer.onlyHere ? "Logged out on this node only: the session could not be revoked on the other nodes." : "";
  session.value = null;
}

setInterval(() => session.value && document.visibilityState === "visible" && renew(), RENEWAL);
document.addEventListener("visibilitychange", () => session.value && !document.hidden && renew());
