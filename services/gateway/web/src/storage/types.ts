// The types of storages, and their settings that name things on the hosts.

/** The values of these settings, all unset. */
export const BLANK = {
  path: "",
  server: "",
  export: "",
  share: "",
  subdir: "",
  options: "",
  username: "",
  password: "",
  domain: "",
  smbversion: "",
  vgname: "",
  thinpool: "",
  pool: "",
  blocksize: "",
  monhost: "",
  namespace: "",
  "data-pool": "",
  keyring: "",
  repository: "",
  "access-secret": "",
  shared: false,
  is_mountpoint: false,
  saferemove: false,
  sparse: false,
  krbd: false,
};

/** The values of the settings, by their keys in `storage.cfg`. */
export type HostValues = typeof BLANK;

/** The field of a setting. */
export interface Input {
  key: keyof HostValues;
  label: string;
  placeholder?: string;
  hint?: string;
  required?: boolean;
  /** It is rarely needed. */
  advanced?: boolean;
}

/** A type of storage. */
export interface StorageType {
  label: string;
  hint: string;
  inputs: Input[];
}

const PATH: Input = { key: "path", label: "Path", placeholder: "/mnt/data", required: true };
const SERVER: Input = { key: "server", label: "Server", placeholder: "nas.example.com", required: true };
const GROUP: Input = { key: "vgname", label: "Volume group", required: true };
const OPTIONS: Input = { key: "options", label: "Mount options", advanced: true };
const DIRECTORY: Input[] = [
  PATH,
  { key: "shared", label: "Shared", hint: "Every node has the same file system at this path." },
  { key: "is_mountpoint", label: "Mount point", hint: "The storage is offline while nothing is mounted there." },
];
const MOUNTED = "Shared. It must already be mounted at this path on every node.";

/** By their names in `storage.cfg`; the shared ones first. */
export const TYPES: Record<string, StorageType> = {
  nfs: {
    label: "NFS",
    hint: "Shared, so it suits HA. Every node mounts it, and needs the package nfs-common.",
    inputs: [
      SERVER,
      { key: "export", label: "Export", placeholder: "/srv/vm", required: true },
      { ...OPTIONS, placeholder: "vers=4.2" },
    ],
  },
  cifs: {
    label: "SMB/CIFS",
    hint: "Shared, so it suits HA. Every node mounts it, and needs the package cifs-utils.",
    inputs: [
      SERVER,
      { key: "share", label: "Share", required: true },
      { key: "username", label: "User name", placeholder: "Guest access" },
      { key: "password", label: "Password of the share" },
      { key: "subdir", label: "Subdirectory", placeholder: "/vm", advanced: true },
      { key: "domain", label: "Domain", advanced: true },
      { key: "smbversion", label: "SMB version", placeholder: "Negotiated", advanced: true },
      OPTIONS,
    ],
  },
  rbd: {
    label: "Ceph RBD",
    hint: "Shared, so it suits HA. Every node needs the packages ceph-common and qemu-block-extra.",
    inputs: [
      { key: "monhost", label: "Monitors", hint: "Separated by spaces. Without any, ceph.conf applies." },
      { key: "pool", label: "Pool", placeholder: "rbd" },
      { key: "username", label: "User name", placeholder: "admin" },
      { key: "keyring", label: "Keyring", hint: "The content of the user's keyring file." },
      { key: "namespace", label: "Namespace", advanced: true },
      { key: "data-pool", label: "Data pool", advanced: true },
      { key: "krbd", label: "Use the kernel's driver for VMs", advanced: true },
    ],
  },
  restic: {
    label: "restic (backups)",
    hint: "Encrypted, incremental backups. Every node needs the package restic, and for S3 also rclone.",
    inputs: [
      {
        key: "repository",
        label: "Repository",
        placeholder: "rest:https://backup.example.com/cluster",
        hint: "/DIRECTORY, rest:URL or s3:URL/BUCKET.",
        required: true,
      },
      {
        key: "password",
        label: "Encryption password",
        hint: "Keep a copy outside the cluster. No backup can be read without it.",
        required: true,
      },
      { key: "username", label: "User name or access key" },
      { key: "access-secret", label: "User's password or secret key" },
      { key: "shared", label: "Shared directory", hint: "Every node has the same files at this path.", advanced: true },
    ],
  },
  cephfs: { label: "CephFS", hint: MOUNTED, inputs: [PATH] },
  glusterfs: { label: "GlusterFS", hint: MOUNTED, inputs: [PATH] },
  dir: { label: "Directory", hint: "Files in a directory of each node.", inputs: DIRECTORY },
  btrfs: { label: "Btrfs", hint: "Files in a directory on Btrfs.", inputs: DIRECTORY },
  lvm: {
    label: "LVM",
    hint: "Disks in an existing volume group, without snapshots.",
    inputs: [
      GROUP,
      { key: "shared", label: "Shared", hint: "Every node sees this volume group, as on a SAN." },
      { key: "saferemove", label: "Overwrite volumes before deleting them", advanced: true },
    ],
  },
  lvmthin: {
    label: "LVM-thin",
    hint: "Disks in an existing thin pool of each node. Not shared.",
    inputs: [GROUP, { key: "thinpool", label: "Thin pool", required: true }],
  },
  zfspool: {
    label: "ZFS",
    hint: "Disks in an existing ZFS pool of each node. Not shared.",
    inputs: [
      { key: "pool", label: "Pool or dataset", placeholder: "rpool/data", required: true },
      { key: "sparse", label: "Thin provisioning", hint: "New disks reserve no space." },
      { key: "blocksize", label: "Block size", placeholder: "16k", advanced: true },
    ],
  },
};

/** The settings that locate the data, which cannot change later. */
export const FIXED = "path server export share subdir vgname thinpool pool namespace repository".split(" ");

/** Whether a setting cannot change later. restic's password decrypts the existing backups. */
export const isFixed = (type: string, key: string) => FIXED.includes(key) || (type === "restic" && key === "password");

/** Whether a setting is typed like a password. */
export const isPassword = (key: string) => key === "password" || key === "access-secret";

/** Whether a type also holds files, and not only guests' volumes. */
export const hasFiles = (type: string) => !["lvm", "lvmthin", "zfspool", "rbd", "restic"].includes(type);

/** Whether a type can hold a type of content. */
export const holds = (type: string, content: string) =>
  type === "restic" ? content === "backup" : hasFiles(type) || content === "images" || content === "rootdir";

/** The value of a setting for the API; empty if it is unset. */
export function printed(key: keyof HostValues, values: HostValues): string {
  const value = values[key];
  if (typeof value === "boolean") return value ? "1" : "";
  if (isPassword(key)) return value;
  // Ceph ignores a last line without a line break.
  return key === "keyring" && value.trim() ? `${value.trim()}\n` : value.trim();
}

/** The setting that the server's message about an invalid definition names first. */
export function settingIn(message: string, inputs: Input[]): string | undefined {
  const words = message.replace(/^storage '[^']*': /, "").split(/[^\w-]+/);
  return words.find((word) => inputs.some(({ key }) => key === word));
}
