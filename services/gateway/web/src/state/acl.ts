// Evaluates the effective privileges that `GetPermissions` lists.

/** The privileges on each listed path, and whether each propagates. */
export type Grants = Map<string, Record<string, boolean>>;

/** Whether a privilege is held on a path: the path's own entry decides, or else that of its nearest listed ancestor. */
export function allows(grants: Grants, path: string, privilege: string): boolean {
  const own = grants.get(path);
  if (own) return Object.hasOwn(own, privilege);
  for (let parent = path; parent !== "/"; ) {
    parent = parent.slice(0, Math.max(0, parent.lastIndexOf("/"))) || "/";
    const inherited = grants.get(parent);
    if (inherited) return inherited[privilege] === true;
  }
  return false;
}

/** Whether a privilege is held on `prefix` or on any path below it. */
export function allowsSomewhere(grants: Grants, prefix: string, privilege: string): boolean {
  const base = prefix.replace(/\/$/, "");
  if (allows(grants, base || "/", privilege)) return true;
  for (const [path, privileges] of grants) {
    if (path.startsWith(`${base}/`) && Object.hasOwn(privileges, privilege)) return true;
  }
  return false;
}
