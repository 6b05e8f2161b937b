// The headers that give one call the rights of root.

/** The root password of the node that serves the page, and the second factor of root@pam if it has one. */
export interface RootProof {
  rootPassword: string;
  rootCode?: string;
}

/** The request headers for that proof. */
export const rootHeaders = ({ rootPassword, rootCode }: RootProof): Record<string, string> => ({
  "quorate-root-password-bin": btoa(String.fromCharCode(...new TextEncoder().encode(rootPassword))),
  ...(rootCode ? { "quorate-second-factor": rootCode.replace(/[^!-~]/g, "") } : {}),
});
