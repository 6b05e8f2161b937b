// Reads and edits a firewall file through filterd.
import { FirewallService } from "../../gen/quorate/firewall/v1/firewall_pb.js";
import { client, guestClient, type SeenGuest } from "../api/client.js";
import { type ErrorTexts, type Failure, reasonOf, sentence } from "../api/errors.js";
import type { Edit, FirewallFile } from "./file.js";

/** The path of the cluster's file. */
export const CLUSTER_FILE = "firewall/cluster.fw";

/** What the views of one file share. */
export interface Firewall {
  kind: "cluster" | "node" | "guest";
  file: FirewallFile;
  /** The file that has the policies; `undefined` if the user may not read it. */
  policies: FirewallFile | undefined;
  /** The NICs of a guest. */
  nics: string[];
  mayEdit: boolean;
  save: (...edits: Edit[]) => Promise<void>;
  /** Reads the file as it is now. */
  read: () => Promise<FirewallFile>;
}

/** The list that an edit was based on has changed. */
export class ListChanged extends Error {
  constructor() {
    super("Someone else has changed this list, so nothing was saved. Start again from the current list.");
  }
}

/** Reads a file; a missing one is empty. */
export const readFile = (path: string, signal?: AbortSignal) => client(FirewallService).getRules({ path }, { signal });

/** Applies edits, all or none. */
export async function saveEdits(path: string, edits: Edit[], guest?: SeenGuest): Promise<void> {
  try {
    await guestClient(FirewallService, guest).editRules({ path, edits });
  } catch (error) {
    if (reasonOf(error) !== "DIGEST_MISMATCH") throw error;
    throw new ListChanged();
  }
}

/** Options of a form that show filterd's errors beside their fields, without the syntax of the files. */
export const FORM_ERRORS: { fields: (failure: Failure) => string | undefined; errors: ErrorTexts } = {
  fields: ({ metadata }) => metadata.field,
  errors: {
    FIREWALL_EDIT_INVALID: ({ message }) =>
      sentence(
        message
          .replace("add -p tcp or -p udp", "choose tcp or udp")
          .replace("-p icmp or -p icmpv6", "the protocol icmp or icmpv6")
          .replace(/; add it to .*, or correct/, "; create it first, or correct"),
      ),
  },
};
