// The login session: started by a link or a password, renewed while the page is open, and continued on other nodes.
import type { MessageInitShape } from "@bufbuild/protobuf";
import { Code } from "@connectrpc/connect";
import { batch, computed, effect, signal, untracked } from "@preact/signals";

import { AccessService, type LogInRequestSchema, type Session } from "../../gen/quorate/gateway/v1/access_pb.js";
import { client, whenUnauthenticated } from "../api/client.js";
import { errorText, failure } from "../api/errors.js";

/** The session; `null` if nobody is logged in, `undefined` until that is known. */
export const session = signal<Session | null | undefined>(undefined);
/** Why a login is needed, if that is worth saying. */
export const loginNotice = signal(sessionStorage.getItem("notice") ?? "");
/** The user whose data the page holds. It stays set while an expired session waits for a new login. */
export const lastUser = signal("");
sessionStorage.removeItem("notice");

const RENEWAL = 60_000;
const OPTIONS = { timeoutMs: 30_000 };
const loggedIn = computed(() => Boolean(session.value));

function accept(next: Session | undefined): void {
  if (!next) return;
  // Nothing that one user saw or typed may reach the next.
  if (sessionStorage.getItem("user") !== next.user) sessionStorage.clear();
  sessionStorage.setItem("user", next.user);
  if (lastUser.value && lastUser.value !== next.user) {
    location.reload();
    return;
  }
  batch(() => {
    loginNotice.value = "";
    lastUser.value = next.user;
    session.value = next;
  });
}

/** Starts a session, or throws the rejection. */
export async function logIn(
  proof: MessageInitShape<typeof LogInRequestSchema>["proof"],
  secondFactor = "",
): Promise<void> {
  const headers = { "quorate-second-factor": secondFactor.replace(/[^!-~]/g, "") };
  accept((await client(AccessService).logIn({ proof }, { ...OPTIONS, headers })).session);
}

/** Extends the session, or notices that it has ended. Without an answer, an existing session stays. */
export async function renew(): Promise<void> {
  const before = session.peek();
  try {
    accept((await client(AccessService).getSession({}, OPTIONS)).session);
  } catch (error) {
    const isOver = failure(error).code === Code.Unauthenticated;
    if (session.peek() !== before || (before && !isOver)) return;
    if (before) loginNotice.value = "Your session has ended. Log in to continue where you left off.";
    else if (!isOver) loginNotice.value = errorText(error);
    session.value = null;
  }
}

/** Ends the session, and discards everything that the page holds. */
export async function logOut(): Promise<void> {
  const { onlyHere } = await client(AccessService).logOut({}, OPTIONS);
  sessionStorage.clear();
  if (onlyHere)
    sessionStorage.setItem(
      "notice",
      "Logged out on this node only: without quorum, the other nodes cannot revoke the session.",
    );
  history.replaceState(null, "", location.pathname);
  location.reload();
}

/** Calls `start` after each login, with a signal that aborts when that session ends. */
export function whileLoggedIn(start: (stop: AbortSignal) => void): void {
  effect(() => {
    if (!loggedIn.value) return;
    const controller = new AbortController();
    untracked(() => start(controller.signal));
    return () => controller.abort();
  });
}

/** The URL that continues this session, on the current page, at another node's gateway. */
export function handoverUrl(address: string): string {
  return `https://${address}/#continue=${session.value?.handover}${location.hash.slice(1)}`;
}

const SECRET = /^#(login|continue)=([\w.-]+)(\/.*)?$/;

/** Logs in with the secret in the URL, which it removes from the history, or finds the session of the cookie. */
export async function beginSession(): Promise<void> {
  whenUnauthenticated(() => void (session.peek() && renew()));
  // This also resumes an expired page after a login in another tab.
  const renewIfVisible = () => lastUser.value && !document.hidden && renew();
  setInterval(renewIfVisible, RENEWAL);
  document.addEventListener("visibilitychange", renewIfVisible);
  // Opening a login link in an open page only changes the fragment.
  addEventListener("hashchange", () => SECRET.test(location.hash) && location.reload());

  const [, kind, value, page] = location.hash.match(SECRET) ?? [];
  if (value) {
    history.replaceState(null, "", page ? `#${page}` : location.pathname);
    dispatchEvent(new HashChangeEvent("hashchange"));
    try {
      return await logIn({ case: kind === "login" ? "link" : "handover", value });
    } catch (error) {
      loginNotice.value = errorText(error, { LOGIN_REFUSED: "This link has expired or has been used." });
    }
  }
  if (new URLSearchParams(location.search).has("state")) await (await import("../login/openid.js")).resume();
  await renew();
}
