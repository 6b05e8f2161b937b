// The header that gives one call the rights of root.

/** The request headers for the root password of the node that serves the page. */
export const rootHeaders = (password: string): Record<string, string> => ({
  "quorate-root-password-bin": btoa(String.fromCharCode(...new TextEncoder().encode(password))),
});
