// The actions of a guest as menu items. Dialogs are loaded when they are opened.
import type { ComponentType } from "preact";

import { GuestService } from "../../../gen/quorate/guest/v1/guest_pb.js";
import { type GuestResource, GuestResource_State as State } from "../../../gen/quorate/usage/v1/usage_pb.js";
import { guestClient } from "../../api/client.js";
import { can, canGuest } from "../../state/permissions.js";
import { readOnly } from "../../state/quorum.js";
import { isContainer, isRunning, onlineNodes } from "../../state/resources.js";
import { startTask } from "../../tasks/start.js";
import { type MenuItem, confirm, openDialog } from "../../ui/index.js";
import { POWER, type Power, runPower } from "./power.js";
import { GUEST_ERRORS, idOf, immobile, notConvertible, titleOf, unchangeable, unreachable } from "./rules.js";

/** Props of a dialog about one guest. */
export interface GuestDialogProps {
  guest: GuestResource;
  close: () => void;
}

const opener = (load: () => Promise<ComponentType<GuestDialogProps>>) => async (guest: GuestResource) => {
  const Dialog = await load();
  openDialog((close) => <Dialog guest={guest} close={close} />);
};

/** Opens a dialog for a guest. */
export const open = {
  migrate: opener(async () => (await import("./migrate.js")).MigrateDialog),
  migration: opener(async () => (await import("./migrate.js")).RunningMigration),
  recover: opener(async () => (await import("./recover.js")).RecoverDialog),
  clone: opener(async () => (await import("./clone.js")).CloneDialog),
  destroy: opener(async () => (await import("./destroy.js")).DestroyDialog),
  snapshot: opener(async () => (await import("../snapshots/dialogs.js")).SnapshotDialog),
  backup: opener(async () => (await import("../backups/backup.js")).BackupDialog),
  ha: opener(async () => (await import("../../ha/resource.js")).GuestHaDialog),
};

/** Whether the user is offered to start a guest of a lost node elsewhere. */
export const mayRecover = (guest: GuestResource): boolean =>
  powerActions(guest).length > 0 && !onlineNodes.value.includes(guest.node) && can("/", "Sys.Modify");

/** The menu item that recovers the guest of a lost node. */
export const recoverItem = (guest: GuestResource): MenuItem =>
  mayRecover(guest) && { label: "Recover", icon: "heart", disabled: readOnly.value, run: () => open.recover(guest) };

/** The power actions that fit the guest's state, the most common one first. */
export function powerActions(guest: GuestResource): Power[] {
  if (guest.template || !canGuest(guest, "VM.PowerMgmt")) return [];
  if (!isRunning(guest)) return [POWER.start];
  if (guest.state === State.PAUSED) return [POWER.resume, POWER.stop];
  return isContainer(guest)
    ? [POWER.shutdown, POWER.reboot, POWER.stop]
    : [POWER.shutdown, POWER.reboot, POWER.pause, POWER.reset, POWER.stop];
}

/** The menu item of a power action. */
export function powerItem(power: Power, guest: GuestResource): MenuItem {
  const { label, icon, danger } = power;
  return {
    label,
    icon,
    danger,
    disabled: power.obstacle(guest),
    errors: GUEST_ERRORS,
    run: () => runPower(power, guest),
  };
}

function convert(guest: GuestResource): void {
  const title = `Convert ${titleOf(guest)} to a template`;
  confirm({
    title: `${title}?`,
    body: "A template can be cloned, but no longer started. Its disks become read-only.",
    action: "Convert",
    errors: GUEST_ERRORS,
    run: () =>
      startTask(title, (options) => guestClient(GuestService, guest).convertToTemplate(idOf(guest), options), {
        errors: GUEST_ERRORS,
      }),
  });
}

function unlock(guest: GuestResource): void {
  const title = `Unlock ${titleOf(guest)}`;
  confirm({
    title: `${title}?`,
    body: `Remove the lock "${guest.lock}" only if no task is working on the guest. Changing a guest during a task can damage its disks.`,
    action: "Unlock",
    danger: true,
    run: () => startTask(title, (options) => guestClient(GuestService, guest).unlock(idOf(guest), options)),
  });
}

/** Joins the groups that have items, with separators. */
function grouped(...groups: MenuItem[][]): MenuItem[] {
  const filled = groups.map((group) => group.filter(Boolean)).filter((group) => group.length);
  return filled.flatMap((group, index): MenuItem[] => (index ? ["-", ...group] : group));
}

/** The actions other than power and migration. */
export function moreItems(guest: GuestResource): MenuItem[] {
  const may = (privilege: string) => canGuest(guest, privilege);
  const disabled = unchangeable(guest);
  return grouped(
    [
      may("VM.Snapshot") &&
        !guest.template && { label: "Take snapshot", icon: "snapshot", disabled, run: () => open.snapshot(guest) },
      may("VM.Backup") && { label: "Back up now", icon: "backup", disabled, run: () => open.backup(guest) },
      may("VM.Clone") && { label: "Clone", icon: "clone", disabled, run: () => open.clone(guest) },
      may("VM.Allocate") &&
        !guest.template && {
          label: "Convert to template",
          icon: "template",
          disabled: notConvertible(guest),
          run: () => convert(guest),
        },
      can("/", "Sys.Console") &&
        !guest.template && {
          label: "High availability",
          icon: "heart",
          disabled: readOnly.value,
          run: () => open.ha(guest),
        },
    ],
    [
      guest.lock !== "" &&
        may("VM.Config.Options") &&
        can("/", "Sys.Modify") && {
          label: "Unlock",
          icon: "lock",
          disabled: readOnly.value || unreachable(guest),
          run: () => unlock(guest),
        },
      may("VM.Allocate") && { label: "Delete", icon: "trash", danger: true, disabled, run: () => open.destroy(guest) },
    ],
  );
}

/** Everything that the user may do with a guest. */
export function guestMenu(guest: GuestResource): MenuItem[] {
  return grouped(
    [recoverItem(guest)],
    powerActions(guest).map((power) => powerItem(power, guest)),
    [
      canGuest(guest, "VM.Migrate") && {
        label: "Migrate",
        icon: "migrate",
        disabled: immobile(guest),
        run: () => open.migrate(guest),
      },
    ],
    moreItems(guest),
  );
}
