// The calls and form helpers that the access views share.
import { type Timestamp, timestampFromMs } from "@bufbuild/protobuf/wkt";
import { Code } from "@connectrpc/connect";
import { signal } from "@preact/signals";
import { useEffect, useRef } from "preact/hooks";

import { PermissionService } from "../../gen/quorate/access/v1/permission_pb.js";
import { UserService } from "../../gen/quorate/access/v1/user_pb.js";
import { client } from "../api/client.js";
import { failure, sentence } from "../api/errors.js";
import { can } from "../state/permissions.js";
import { session } from "../state/session.js";
import { day, FieldError, millis, useQuery } from "../ui/index.js";

/** The built-in superuser. */
export const ROOT = "root@pam";
/** The client for users, tokens, second factors and groups. */
export const userApi = client(UserService);
/** The client for roles, ACL entries and pools. */
export const permissionApi = client(PermissionService);

/** Counts this page's changes: a watch shows neither `priv/` nor, to most users, `user.cfg`. */
const changes = signal(0);

/** A query that reloads after every change of access control. */
export function useAccess<T>(load: (options: { signal: AbortSignal }) => Promise<T>, deps: readonly unknown[] = []) {
  const query = useQuery((signal) => load({ signal }), deps, { watch: "user.cfg" });
  const seen = useRef(changes.value);
  useEffect(() => void (seen.current !== changes.value && query.reload()), [changes.value]);
  return query;
}

/** Awaits a change. The rejection of a request field becomes an error of the form field of the same name. */
export async function change<T>(call: Promise<T>): Promise<T> {
  try {
    const result = await call;
    changes.value += 1;
    return result;
  } catch (error) {
    const { code, message } = failure(error);
    const [, field, text] = /^([a-z_]+): (.*)$/s.exec(message) ?? [];
    if (code !== Code.InvalidArgument || !field || !text) throw error;
    const name = field.replace(/_(.)/g, (_, letter: string) => letter.toUpperCase());
    throw new FieldError(name, name === "currentPassword" ? "This is not your current password." : sentence(text));
  }
}

/** Whether the user may change an account. */
export function mayManage({ groups }: { groups: string[] }): boolean {
  return can("/access/groups", "User.Modify") || groups.some((group) => can(`/access/groups/${group}`, "User.Modify"));
}

/** Whether changing the credentials of `user` takes the caller's own password. */
export const needsOwnPassword = (user: string) => session.value?.user !== ROOT || user === ROOT;

/** What verifies the logins of a user who has no stored password, by the type of its realm. */
export const PROVIDERS: Record<string, string> = {
  pam: "Host password",
  ldap: "LDAP",
  ad: "Active Directory",
  openid: "OpenID",
};

/** An expiry time as the value of a date input; empty for never. */
export function dateOf(expires: Timestamp | undefined): string {
  return millis(expires) ? day(millis(expires)) : "";
}

/** The start of that local day, or the epoch for never; `undefined` if the date is still `initial`. */
export function expiryOf(date: string, initial: string): Timestamp | undefined {
  return date === initial ? undefined : timestampFromMs(date ? new Date(`${date}T00:00`).getTime() : 0);
}

/** Whether an expiry time has passed. */
export const hasExpired = (expires: Timestamp | undefined) => Boolean(expires) && millis(expires) < Date.now();
