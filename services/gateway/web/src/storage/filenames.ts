// Names and checksums of new files.

/** The content types that the UI uploads. */
export type Uploadable = "iso" | "import" | "vztmpl";

/** The extensions that each accepts. */
export const EXTENSIONS: Record<Uploadable, string[]> = {
  iso: ["iso", "img"],
  import: ["qcow2", "raw", "vmdk", "vdi", "vhd", "vhdx", "img", "ova", "ovf"],
  vztmpl: ["tar", "tar.gz", "tar.xz", "tar.zst", "tar.bz2"],
};

const NAME_MAX = 200;
const ALGORITHMS: Record<number, string> = {
  32: "md5",
  40: "sha1",
  56: "sha224",
  64: "sha256",
  96: "sha384",
  128: "sha512",
};

/** A name with only the characters that a storage accepts. */
export function safeName(name: string): string {
  return name
    .replace(/[^\w.+-]+/g, "_")
    .slice(-NAME_MAX)
    .replace(/^[.-]+/, "");
}

/** Whether a name has an extension of this content type. */
export function fits(name: string, content: Uploadable): boolean {
  return EXTENSIONS[content].some((extension) => name.toLowerCase().endsWith(`.${extension}`));
}

/** Why a storage would reject this name; empty if it is valid. */
export function nameProblem(name: string, content: Uploadable): string {
  if (safeName(name) !== name)
    return `Use up to ${NAME_MAX} letters, digits, "-", "_", "." and "+", not starting with "." or "-".`;
  return fits(name, content)
    ? ""
    : `The name must end in ${EXTENSIONS[content].map((extension) => `.${extension}`).join(", ")}.`;
}

/** Splits `disk.qcow2.xz` into the name after decompression, and the compression (empty for none). */
export function splitCompression(name: string): [name: string, compression: string] {
  const [, plain, compression] = /^(.+)\.(gz|zst|xz|bz2|lzo)$/i.exec(name) ?? [];
  return plain && compression ? [plain, compression.toLowerCase()] : [name, ""];
}

/** The file name and the compression of a download. A container template stays compressed. */
export function downloadOf(url: string, content: Uploadable): [name: string, compression: string] {
  const name = nameInUrl(url);
  return content === "vztmpl" && fits(name, content) ? [name, ""] : splitCompression(name);
}

/** The last segment of a URL's path; empty if the URL is invalid. */
export function nameInUrl(url: string): string {
  try {
    return decodeURIComponent(new URL(url).pathname.split("/").at(-1) ?? "");
  } catch {
    return "";
  }
}

/** Parses a hex digest, or a line of `sha256sum`. Its length selects the algorithm; `undefined` if it is invalid. */
export function parseChecksum(text: string): { checksum: string; algorithm: string } | undefined {
  const checksum = text.trim().split(/\s/)[0]?.toLowerCase() ?? "";
  const algorithm = ALGORITHMS[checksum.length];
  return algorithm && /^[0-9a-f]+$/.test(checksum) ? { checksum, algorithm } : undefined;
}
