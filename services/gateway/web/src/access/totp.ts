// New TOTP secrets, in the form that authenticator apps read.

const ALPHABET = "ABCDEFGHIJKLMNOPQRSTUVWXYZ234567";

/** A random secret of 160 bits, in base32. */
export function newSecret(): string {
  return Array.from(crypto.getRandomValues(new Uint8Array(32)), (byte) => ALPHABET[byte % 32]).join("");
}

/** The `otpauth` URI of a secret. */
export function totpUri(issuer: string, user: string, secret: string): string {
  const name = encodeURIComponent(issuer);
  return `otpauth://totp/${name}:${encodeURIComponent(user)}?secret=${secret}&issuer=${name}`;
}
