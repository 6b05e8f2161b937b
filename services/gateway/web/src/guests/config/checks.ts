/** Checks of typed text. Each returns what is wrong, or false. The daemon validates the values again. */

const isIpv4 = (text: string) =>
  /^(0|[1-9]\d{0,2})(\.(0|[1-9]\d{0,2})){3}$/.test(text) && text.split(".").every((part) => Number(part) < 256);

function isIpv6(text: string): boolean {
  if (!/^[0-9a-f:.]+$/i.test(text)) return false;
  try {
    return new URL(`http://[${text}]/`).hostname !== "";
  } catch {
    return false;
  }
}

function hasPrefix(text: string, isAddress: (text: string) => boolean, bits: number): boolean {
  const [, address = "", length] = /^(.+)\/(\d{1,3})$/.exec(text) ?? [];
  return isAddress(address) && Number(length) <= bits;
}

/** A guest's name or host name. */
export const checkName = (text: string) =>
  (text.length > 253 || !text.split(".").every((label) => /^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$/i.test(label))) &&
  "Use a DNS name: letters, digits and hyphens, with dots between labels of up to 63 characters.";

/** An IPv4 address with its prefix length, or one of the `modes`. */
export const checkIpv4 = (text: string, modes: string[]) =>
  !modes.includes(text) &&
  !hasPrefix(text, isIpv4, 32) &&
  `Enter ${modes.join(", ")} or an address with its prefix length, such as 192.0.2.5/24.`;

/** An IPv6 address with its prefix length, or one of the `modes`. */
export const checkIpv6 = (text: string, modes: string[]) =>
  !modes.includes(text) &&
  !hasPrefix(text, isIpv6, 128) &&
  `Enter ${modes.join(", ")} or an address with its prefix length, such as 2001:db8::5/64.`;

/** An IPv4 gateway. */
export const checkGateway = (text: string) => !isIpv4(text) && "Enter an IPv4 address, such as 192.0.2.1.";

/** An IPv6 gateway. */
export const checkGateway6 = (text: string) => !isIpv6(text) && "Enter an IPv6 address, such as 2001:db8::1.";

/** A unicast MAC address. */
export const checkMac = (text: string) =>
  !/^[0-9a-f][02468ace](:[0-9a-f]{2}){5}$/i.test(text) && "Enter six hex pairs with colons, the first one even.";

/** The lines of an `authorized_keys` file, without blank lines and comments. */
export const keyLines = (text: string) =>
  text
    .split("\n")
    .map((line) => line.trim())
    .filter((line) => line && !line.startsWith("#"));

/** OpenSSH public keys, one on each line. */
export function checkKeys(text: string): string | false {
  if (text.includes("PRIVATE KEY-----")) return "This is a private key. Paste the public one, from the .pub file.";
  const isKey = (line: string) =>
    line.split(/\s+/).some((word, at, words) => /^(ssh|ecdsa|sk)-/.test(word) && words[at + 1]?.startsWith("AAAA"));
  const bad = keyLines(text).findIndex((line) => !isKey(line));
  return bad >= 0 && `Entry ${bad + 1} is not an OpenSSH public key, such as "ssh-ed25519 AAAA… name".`;
}

/** The tags in a list that is separated by blanks, commas or semicolons. */
export const tagsOf = (text: string) => [...new Set(text.split(/[\s,;]+/).filter(Boolean))];

/** A list of tags. */
export const checkTags = (text: string) =>
  !tagsOf(text).every((tag) => /^\w[\w+.-]*$/.test(tag)) &&
  "A tag consists of letters, digits and _ + . -, and starts with a letter, a digit or _.";
