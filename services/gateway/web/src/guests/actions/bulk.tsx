// The actions for the selected guests of a list.
import type { GuestResource } from "../../../gen/quorate/usage/v1/usage_pb.js";
import { canGuest } from "../../state/permissions.js";
import { readOnly } from "../../state/quorum.js";
import { Button, type IconName, openDialog } from "../../ui/index.js";
import "./actions.css";

/** The bulk actions. */
export const BULK = {
  start: { label: "Start", icon: "play", privilege: "VM.PowerMgmt" },
  shutdown: { label: "Shut down", icon: "power", privilege: "VM.PowerMgmt" },
  stop: { label: "Stop", icon: "stop", privilege: "VM.PowerMgmt" },
  migrate: { label: "Migrate", icon: "migrate", privilege: "VM.Migrate" },
  backup: { label: "Back up", icon: "backup", privilege: "VM.Backup" },
  tag: { label: "Tag", icon: "tag", privilege: "VM.Config.Options" },
} satisfies Record<string, { label: string; icon: IconName; privilege: string }>;

/** The name of a bulk action. */
export type BulkKind = keyof typeof BULK;

/** A button for each action that the user may apply to at least one of the guests. */
export function BulkActions({ guests, clear }: { guests: GuestResource[]; clear: () => void }) {
  const kinds = (Object.keys(BULK) as BulkKind[]).filter((kind) =>
    guests.some((guest) => canGuest(guest, BULK[kind].privilege)),
  );
  const open = async (kind: BulkKind) => {
    const { BulkDialog } = await import("./bulk-dialog.js");
    openDialog((close) => <BulkDialog kind={kind} guests={guests} onStart={clear} close={close} />);
  };
  return (
    <section class="row bulk-bar" aria-label="Actions for the selected guests">
      <strong>{guests.length} selected</strong>
      {kinds.map((kind) => (
        <Button
          key={kind}
          small
          icon={BULK[kind].icon}
          disabled={kind !== "shutdown" && kind !== "stop" && readOnly.value}
          onClick={() => open(kind)}
        >
          {BULK[kind].label}
        </Button>
      ))}
      <span class="spacer" />
      <Button small kind="ghost" onClick={clear}>
        Clear selection
      </Button>
    </section>
  );
}
