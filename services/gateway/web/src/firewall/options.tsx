// The options of a firewall file.
import { readOnly } from "../state/quorum.js";
import {
  Button,
  Card,
  CheckField,
  FormDialog,
  KeyValues,
  SelectField,
  TextField,
  openDialog,
  useForm,
} from "../ui/index.js";
import { getOption, parseSwitch, setOptions } from "./file.js";
import { LOG_LEVELS } from "./parts.js";
import { FORM_ERRORS, type Firewall } from "./store.js";

/** An option: its key, label, default (a boolean for a switch) and, for a choice, its values. */
type Option = [key: string, label: string, fallback: string | boolean, values?: string[]];

const POLICIES = ["ACCEPT", "DROP", "REJECT"];
const POLICY_OPTIONS: Option[] = [
  ["policy_in", "Incoming traffic without a rule", "DROP", POLICIES],
  ["policy_out", "Outgoing traffic without a rule", "ACCEPT", POLICIES],
];
const level = (key: string, label: string): Option => [key, `Log level for ${label}`, "nolog", LOG_LEVELS];
const LEVELS = [level("log_level_in", "blocked incoming traffic"), level("log_level_out", "blocked outgoing traffic")];
const NDP: Option = ["ndp", "Allow IPv6 neighbor discovery", true];

const OPTIONS: Record<Firewall["kind"], Option[]> = {
  cluster: [
    ...POLICY_OPTIONS,
    ["policy_forward", "Forwarded traffic without a rule", "ACCEPT", ["ACCEPT", "DROP"]],
    ["log_ratelimit", "Log rate limit", "enable=1,rate=1/second,burst=5"],
    ["ebtables", "Filter non-IP frames of guests", true],
  ],
  node: [
    NDP,
    ["nosmurfs", "Drop packets from broadcast addresses", true],
    ["tcpflags", "Drop invalid TCP flag combinations", false],
    ["nf_conntrack_allow_invalid", "Pass invalid connections on to the rules", false],
    ["protection_synflood", "SYN flood protection", false],
    ["protection_synflood_rate", "SYN rate per source and second", "200"],
    ["protection_synflood_burst", "SYN burst per source", "1000"],
    ...LEVELS,
    level("log_level_forward", "blocked forwarded traffic"),
    level("smurf_log_level", "packets from broadcast addresses"),
    level("tcp_flags_log_level", "invalid TCP flags"),
  ],
  guest: [
    ...POLICY_OPTIONS,
    ["dhcp", "Allow DHCP", true],
    NDP,
    ["radv", "Allow router advertisements", false],
    ["macfilter", "Drop frames from other MAC addresses", true],
    ["ipfilter", "Drop packets from other IP addresses", false],
    ...LEVELS,
  ],
};

/** The value of an option, or its default. An invalid value stays text. */
function effective({ file }: Firewall, [key, , fallback, values]: Option): string | boolean {
  const value = getOption(file, key);
  if (value === undefined) return fallback;
  return (
    (typeof fallback === "boolean"
      ? parseSwitch(value)
      : values?.find((known) => known.toLowerCase() === value.toLowerCase())) ?? value
  );
}

function OptionsDialog({ firewall, close }: { firewall: Firewall; close: () => void }) {
  const options = OPTIONS[firewall.kind];
  const initial: Record<string, string | boolean> = Object.fromEntries(
    options.map((option) => [option[0], effective(firewall, option)]),
  );
  const form = useForm({
    ...FORM_ERRORS,
    initial,
    submit: async (values) => {
      const changed = Object.entries(values).filter(([key, value]) => value !== initial[key]);
      if (!changed.length) return;
      await firewall.save(
        setOptions(
          Object.fromEntries(
            changed.map(([key, value]) => [key, typeof value === "boolean" ? String(Number(value)) : value.trim()]),
          ),
        ),
      );
    },
  });
  const field = ([key, label, , values]: Option) => {
    const props = { form, name: key, label };
    if (typeof initial[key] === "boolean") return <CheckField key={key} {...props} />;
    return values ? <SelectField key={key} {...props} options={values} /> : <TextField key={key} {...props} />;
  };
  return (
    <FormDialog title="Edit firewall options" form={form} close={close} action="Save">
      {options.map(field)}
    </FormDialog>
  );
}

/** The options in effect. */
export function Options({ firewall }: { firewall: Firewall }) {
  const item = (option: Option): [string, string] => {
    const value = effective(firewall, option);
    return [option[1], typeof value === "boolean" ? (value ? "Yes" : "No") : value === "nolog" ? "No logging" : value];
  };
  const edit = firewall.mayEdit && (
    <Button
      icon="edit"
      disabled={readOnly.value}
      onClick={() => void openDialog((close) => <OptionsDialog firewall={firewall} close={close} />)}
    >
      Edit options
    </Button>
  );
  return (
    <Card title="Options" actions={edit}>
      <KeyValues items={OPTIONS[firewall.kind].map(item)} />
    </Card>
  );
}
