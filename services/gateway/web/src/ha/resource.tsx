// Putting a guest under HA, and its HA settings.
import { useState } from "preact/hooks";

import { type Group, HaService, type Resource, type Service } from "../../gen/quorate/ha/v1/ha_pb.js";
import { PlacementService, ExplainGuestRequest_Scenario as Scenario } from "../../gen/quorate/ha/v1/placement_pb.js";
import type { GuestResource } from "../../gen/quorate/usage/v1/usage_pb.js";
import { client, guestClient } from "../api/client.js";
import { isMissing, sentence } from "../api/errors.js";
import type { GuestDialogProps } from "../guests/actions/menu.js";
import { titleOf } from "../guests/actions/rules.js";
import { useJobs } from "../replication/api.js";
import { mayReplicate, ReplicaField } from "../replication/replica-field.js";
import { JobState } from "../replication/state.js";
import { AddStorageButton, hasSharedDisks } from "../shell/create.js";
import { can, canGuest } from "../state/permissions.js";
import { findGuest, guestLabel, guests, isManaged, isRunning, onlineNodes } from "../state/resources.js";
import { useSeenGuest } from "../state/seen-guest.js";
import {
  Advanced,
  Button,
  CheckField,
  Dialog,
  ErrorState,
  FieldRow,
  FormDialog,
  Loading,
  Notice,
  SelectField,
  Status,
  TextField,
  confirm,
  toast,
  useForm,
  useQuery,
} from "../ui/index.js";
import { changes, describeService, setting, sidOf, vmidOf } from "./settings.js";
import { ProtectionState } from "./trouble.js";

const WANTED = [
  { value: "started", label: "Started: keep it running" },
  { value: "stopped", label: "Stopped: keep it off, but move it off a failed node" },
  { value: "disabled", label: "Disabled: keep it off, on its node" },
  { value: "ignored", label: "Ignored: HA leaves it alone" },
];
const DEFAULTS = { state: "started", group: "", max_restart: "1", max_relocate: "1", failback: "1", comment: "" };

/** The manager's state of a resource. Its cause is left out if the verdict has it too. */
export function ServiceState({ service }: { service: Service }) {
  const { target, reason, protection } = service;
  const [tone, text] = describeService(service, onlineNodes.value);
  return (
    <>
      <Status tone={tone}>{target ? `${text} to ${target}` : text}</Status>
      {reason && !protection?.reason.includes(reason.split("; ")[0] ?? "") && (
        <div class="muted ha-note">{sentence(reason)}</div>
      )}
    </>
  );
}

/** Confirms that a resource leaves HA. */
export function removeResource(sid: string, removed: () => void): void {
  const guest = findGuest(vmidOf(sid));
  const run = async () => {
    const { notes } = await guestClient(HaService, guest).removeResource({ sid });
    for (const note of notes) toast(sentence(note), "off");
    removed();
  };
  confirm({
    title: `Remove ${guest ? titleOf(guest) : sid} from HA?`,
    body: "It stays as it is, but is no longer restarted after a failure, and leaves its affinity rules.",
    action: "Remove",
    danger: true,
    run,
  });
}

/**
 * The obstacles to a guest's recovery on another node, apart from its local disks if it `getsReplica`. HA's verdict covers
 * only a guest that it runs, as it is now.
 */
function Readiness({ guest, getsReplica }: { guest: GuestResource; getsReplica: boolean }) {
  const { data, error } = useQuery(
    (signal) => client(PlacementService).explainGuest({ vmid: guest.vmid, scenario: Scenario.FAILURE }, { signal }),
    [guest.vmid],
    { enabled: can("/", "Sys.Audit") && canGuest(guest, "VM.Audit") },
  );
  if (error) return <Notice tone="warn">Whether HA could recover this guest is unknown: the check has failed.</Notice>;
  const others = data?.nodes.filter(({ node }) => node !== guest.node) ?? [];
  if (getsReplica && others.some(({ objections }) => objections.some(({ code }) => code === "local-disk"))) {
    const left = others.map(({ node, objections }) =>
      objections.filter(({ code }) => code !== "local-disk").map(({ message }) => `Node ${node} ${message}.`),
    );
    if (left.some((objections) => objections.length === 0)) return null;
    return (
      <Notice tone="warn" title="It may not be recoverable on another node.">
        {left.flat().join(" ")}
      </Notice>
    );
  }
  if (!data?.warnings.length) return null;
  const isLocal = data.nodes.some(({ objections }) =>
    objections.some(({ code }) => /local-disk|host-device/.test(code)),
  );
  return (
    <Notice
      tone="warn"
      title="It may not be recoverable on another node."
      actions={isLocal && !hasSharedDisks() && <AddStorageButton small />}
    >
      {data.warnings.map(sentence).join(" ")}
      {isLocal &&
        " In its Hardware tab, move disks that are not replicated to shared storage, and remove devices of its node."}
    </Notice>
  );
}

interface Props {
  /** The guest to add; without it and without `resource`, the dialog asks for one. */
  guest?: GuestResource;
  resource?: Resource;
  service?: Service;
  groups: Group[];
  close: () => void;
}

function settingsOf(resource?: Resource): typeof DEFAULTS {
  const present = Object.keys(DEFAULTS).map((key) => [key, setting(resource?.settings, key)]);
  const settings = { ...DEFAULTS, ...Object.fromEntries(present.filter(([, value]) => value)) };
  return settings.state === "enabled" ? { ...settings, state: "started" } : settings;
}

/** Adds an HA resource, or edits one. */
export function ResourceDialog({ guest: given, resource, service, groups, close }: Props) {
  // A reconnect reloads `resource`, but not the form, whose changes are relative to what it first showed.
  const [stored] = useState(() => settingsOf(resource));
  const candidates = given || resource ? [] : guests.value.filter((guest) => !guest.haState && !guest.template);
  const form = useForm({
    initial: {
      ...stored,
      failback: stored.failback !== "0",
      replicate: !resource,
      vmid: String(resource ? vmidOf(resource.sid) : (given?.vmid ?? "")),
    },
    errors: { HA_RESOURCE_EXISTS: "HA already manages this guest." },
    fields: { HA_GROUP_UNKNOWN: "group" },
    submit: async ({ vmid, failback, replicate: _, ...values }) => {
      const settings = changes(stored, { ...values, failback: failback ? "1" : "0" });
      const { notes, warnings } = await guestClient(HaService, guest).setResource({
        sid: resource?.sid ?? (guest ? sidOf(guest) : vmid),
        settings,
        add: !resource,
        replica: wantsReplica ? "auto" : resource ? "" : "none",
      });
      if (!resource) toast(`HA now manages ${guest ? titleOf(guest) : vmid}.`);
      for (const note of notes) toast(sentence(note), "off");
      for (const warning of warnings) toast(sentence(warning), "warn");
    },
  });
  const { vmid, state, group, replicate } = form.values;
  const guest: GuestResource | undefined = useSeenGuest(Number(vmid));
  const { data: jobs } = useJobs(guest);
  const wantsReplica: boolean = replicate && guest !== undefined && mayReplicate(guest);
  const effect =
    guest &&
    (isRunning(guest)
      ? /stopped|disabled/.test(state) && "HA will shut the guest down."
      : state === "started" && "HA will start the guest.");
  const groupNames = [...new Set(["", ...groups.map(({ name }) => name), group])];
  const title = resource
    ? `High availability of ${guest ? titleOf(guest) : resource.sid}`
    : `Add ${given ? titleOf(given) : "a guest"} to HA`;
  return (
    <FormDialog title={title} form={form} close={close} action={resource ? "Save" : "Add to HA"}>
      {resource ? (
        <div class="toolbar">
          <div>{service && <ProtectionState protection={service.protection} />}</div>
          <span class="spacer" />
          <Button small onClick={() => removeResource(resource.sid, close)}>
            Remove from HA
          </Button>
        </div>
      ) : (
        <p>HA restarts the guest if it crashes, and on another node if its node fails.</p>
      )}
      {!given && !resource && (
        <SelectField
          form={form}
          name="vmid"
          label="Guest"
          required
          options={[
            { value: "", label: candidates.length ? "Select a guest" : "No guest is left to add" },
            ...candidates.map((guest) => ({ value: String(guest.vmid), label: guestLabel(guest) })),
          ]}
        />
      )}
      {guest && jobs?.length === 0 && <ReplicaField key={`replica-${guest.vmid}`} form={form} guest={guest} />}
      {jobs?.map((job) => (
        <div key={job.id}>
          Replica on {job.target}: <JobState job={job} />
        </div>
      ))}
      {guest && (wantsReplica || !isRunning(guest) || !isManaged(guest)) && (
        <Readiness key={guest.vmid} guest={guest} getsReplica={wantsReplica && !jobs?.length} />
      )}
      <SelectField form={form} name="state" label="Requested state" options={WANTED} hint={effect || undefined} />
      {groupNames.length > 1 && (
        <SelectField
          form={form}
          name="group"
          label="Group"
          options={groupNames.map((value) => ({ value, label: value || "None" }))}
        />
      )}
      <TextField form={form} name="comment" label="Comment" />
      <Advanced>
        <FieldRow>
          <TextField
            form={form}
            name="max_restart"
            label="Restarts on one node"
            type="number"
            min={0}
            max={255}
            hint="After a failed start"
            required
          />
          <TextField
            form={form}
            name="max_relocate"
            label="Other nodes to try"
            type="number"
            min={0}
            max={255}
            hint="Before HA gives up"
            required
          />
        </FieldRow>
        <CheckField form={form} name="failback" label="Move back when a preferred node returns" />
      </Advanced>
    </FormDialog>
  );
}

/** The HA state and settings of one guest. */
export function GuestHaDialog({ guest, close }: GuestDialogProps) {
  const load = async (signal: AbortSignal) => {
    const ha = client(HaService);
    const own = ha
      .listResources({ sid: sidOf(guest) }, { signal })
      .catch((error: unknown) => (isMissing(error) ? undefined : Promise.reject(error)));
    const [listed, groups, status] = await Promise.all([
      own,
      can("/", "Sys.Audit") ? ha.listGroups({}, { signal }) : undefined,
      ha.getStatus({}, { signal }),
    ]);
    return {
      resource: listed?.resources[0],
      groups: groups?.groups ?? [],
      service: status.services.find(({ sid }) => vmidOf(sid) === guest.vmid),
    };
  };
  const { data, error, reload } = useQuery(load, [guest.vmid]);
  if (data) return <ResourceDialog guest={guest} {...data} close={close} />;
  return (
    <Dialog title="High availability" close={close}>
      {error ? <ErrorState error={error} retry={reload} /> : <Loading />}
    </Dialog>
  );
}
