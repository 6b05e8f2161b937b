/** The Cloud-init tab of a VM. */
import { GuestService } from "../../../gen/quorate/guest/v1/guest_pb.js";
import { client, guestClient } from "../../api/client.js";
import { canGuest } from "../../state/permissions.js";
import { type GuestProps, isRunning } from "../../state/resources.js";
import { Button, Card, count, ErrorState, Notice, toast, useQuery } from "../../ui/index.js";
import { checkKeys, keyLines } from "./checks.js";
import { addCloudInitDrive, mayAddCloudInitDrive } from "./new-disks.js";
import { DNS } from "./general.js";
import { choices } from "./inputs.js";
import { type Config, cloudInitDrive, decodeKeys, encodeKeys, keysOf, propertiesOf } from "./model.js";
import { addressInputs, isNic, showAddresses } from "./nics.js";
import { ConfigPage, joined, reserved, type Setting, SettingList, simple } from "./settings.js";
import { blocked, CHANGE_ERRORS, type Subject, save } from "./store.js";

function showKeys(config: Config): string {
  const lines = keyLines(decodeKeys(config.get("sshkeys") ?? ""));
  const names = lines.map((line) => /\sAAAA\S+\s+(.+)/.exec(line)?.[1]);
  return lines.length ? joined(count(lines.length, "key"), ...names) : "None";
}

const login = (subject: Subject): Setting[] => [
  simple({ key: "ciuser", label: "User", placeholder: "The image's default" }, "The image's default"),
  {
    ...simple({ key: "cipassword", label: "Password", type: "password", required: true }),
    show: (config) => (config.has("cipassword") ? "Set" : "None"),
    menu: [
      subject.state.next.has("cipassword") && {
        label: "Remove password",
        icon: "minus",
        run: () => save(subject, ["cipassword"], () => ({ cipassword: "" })),
      },
    ],
  },
  {
    ...simple({
      key: "sshkeys",
      label: "SSH public keys",
      type: "lines",
      hint: "One key on each line.",
      decode: decodeKeys,
      encode: encodeKeys,
      check: checkKeys,
    }),
    show: showKeys,
    draft: true,
  },
];

const network = ({ state }: Subject): Setting[] => [
  ...[
    ...new Set(keysOf(state, (key) => isNic(key) || /^ipconfig\d+$/.test(key)).map((key) => key.replace(/\D+/, ""))),
  ].map((number) => {
    const key = `ipconfig${number}`;
    return {
      label: `Addresses of net${number}`,
      keys: [key],
      inputs: addressInputs(key, ["dhcp"]),
      show: (config: Config) => joined(...showAddresses(propertiesOf(key, config.get(key)))) || "Not configured",
    };
  }),
  ...DNS,
];

const system = ({ state }: Subject): Setting[] => [
  simple({ key: "ciupgrade", label: "Upgrade packages at first boot", type: "flag", fallback: "1" }),
  simple({
    key: "citype",
    label: "Data format",
    choices: choices({ "": "Automatic", nocloud: "NoCloud", configdrive2: "Config drive", opennebula: "OpenNebula" }),
  }),
  ...(state.next.has("cicustom") ? [{ ...reserved("cicustom"), label: "Custom snippets" }] : []),
];

function CloudInit({ subject }: { subject: Subject }) {
  const { guest, state } = subject;
  const { vmid } = guest;
  const hasDrive = cloudInitDrive(state.next) !== undefined;
  // Only a running VM can have an outdated drive: each start generates it.
  const keys = useQuery((signal) => client(GuestService).listCloudInitKeys({ vmid }, { signal }), [state.digest], {
    enabled: hasDrive && isRunning(guest),
  });
  const changed = keys.data?.keys.filter((one) => one.changed).map((one) => one.key) ?? [];
  const marked = (setting: Setting) => ({
    ...setting,
    badge: changed.includes(setting.keys[0] ?? "") ? "Not on the drive yet" : "",
  });
  const regenerate = async () => {
    await guestClient(GuestService, guest).updateCloudInit({ vmid });
    toast("The cloud-init drive is up to date. The VM reads it at its next boot.");
    await subject.reload();
  };
  const add = mayAddCloudInitDrive(subject) && (
    <Button small icon="plus" disabled={blocked(guest)} onClick={() => addCloudInitDrive(subject)}>
      Add cloud-init drive
    </Button>
  );
  const update = canGuest(guest, "VM.Config.Cloudinit") && (
    <Button small icon="refresh" disabled={blocked(guest)} errors={CHANGE_ERRORS} onClick={regenerate}>
      Regenerate drive
    </Button>
  );
  return (
    <>
      {!hasDrive && (
        <Notice title="This VM has no cloud-init drive." actions={add}>
          A cloud image reads the settings below from that drive when it boots.
        </Notice>
      )}
      {keys.error !== undefined && <ErrorState error={keys.error} retry={keys.reload} />}
      {changed.length > 0 && (
        <Notice tone="warn" title="The drive has older settings." actions={update}>
          It is regenerated at the next start. After a change, cloud-init runs as on a first boot and creates new SSH
          host keys.
        </Notice>
      )}
      {Object.entries({ Login: login, Network: network, System: system }).map(([title, settings]) => (
        <Card key={title} title={title} flush>
          <SettingList subject={subject} settings={settings(subject).map(marked)} />
        </Card>
      ))}
    </>
  );
}

/** The login and the addresses that a cloud image gets. */
export const GuestCloudInit = ({ guest }: GuestProps) => (
  <ConfigPage guest={guest}>{(subject) => <CloudInit subject={subject} />}</ConfigPage>
);
