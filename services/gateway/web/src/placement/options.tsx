// The options in datacenter.cfg that govern placement.
import { isOn } from "../api/properties.js";
import { can } from "../state/permissions.js";
import { readOnly } from "../state/quorum.js";
import {
  Button,
  Card,
  CheckField,
  FormDialog,
  KeyValues,
  Loaded,
  openDialog,
  SelectField,
  TextField,
  useForm,
  useQuery,
} from "../ui/index.js";
import { optionsOf, withOptions } from "./datacenter.js";
import { DATACENTER, editDatacenter, readDatacenter } from "./datacenter-file.js";

const LOADS = [
  { value: "basic", label: "Number of HA guests" },
  { value: "static", label: "Configured CPU and memory" },
  { value: "dynamic", label: "Measured CPU and memory" },
];
const CONTINUOUS = [
  { value: "off", label: "Off" },
  { value: "ha", label: "Migrates HA VMs" },
  { value: "all", label: "Migrates all VMs" },
];
const SHUTDOWNS = [
  { value: "conditional", label: "Wait during a reboot, fail over after a power-off" },
  { value: "freeze", label: "Stop, and wait for the node" },
  { value: "failover", label: "Stop, and fail over" },
  { value: "migrate", label: "Migrate to other nodes" },
];

function parse(text: string) {
  const [crs, placement] = [optionsOf(text, "crs"), optionsOf(text, "placement")];
  const scope = placement.get("rebalance") === "all" ? "all" : "ha";
  return {
    load: crs.get("ha") ?? "basic",
    onStart: isOn(crs.get("ha-rebalance-on-start")),
    continuous: isOn(crs.get("ha-auto-rebalance")) ? scope : "off",
    threshold: crs.get("ha-auto-rebalance-threshold") ?? "",
    overcommit: placement.get("memory-overcommit")?.replace(/^auto$/, "") ?? "",
    required: isOn(placement.get("require-failover-capacity")),
    shutdown: optionsOf(text, "ha").get("shutdown_policy") ?? "conditional",
  };
}
type Values = ReturnType<typeof parse>;

/** The options of each key. A default is empty. */
function print(values: Values): Record<string, Record<string, string>> {
  const flag = (on: boolean) => (on ? "1" : "");
  return {
    crs: {
      ha: values.load === "basic" ? "" : values.load,
      "ha-rebalance-on-start": flag(values.onStart),
      "ha-auto-rebalance": flag(values.continuous !== "off"),
      "ha-auto-rebalance-threshold": values.threshold,
    },
    placement: {
      "memory-overcommit": values.overcommit,
      "require-failover-capacity": flag(values.required),
      rebalance: values.continuous === "all" ? "all" : "",
    },
    ha: { shutdown_policy: values.shutdown === "conditional" ? "" : values.shutdown },
  };
}

/** The text with the options that the user changed. */
function withChanges(text: string, before: Values, after: Values): string {
  const old = print(before);
  let edited = text;
  for (const [key, options] of Object.entries(print(after))) {
    const changed = Object.entries(options).filter(([name, value]) => value !== old[key]?.[name]);
    edited = withOptions(edited, key, Object.fromEntries(changed));
  }
  return edited;
}

function OptionsDialog({ stored, saved, close }: { stored: Values; saved: () => unknown; close: () => void }) {
  const form = useForm({
    initial: stored,
    validate: ({ load, continuous }) => ({
      load: continuous !== "off" && load === "basic" && "Continuous rebalancing needs configured or measured load.",
    }),
    submit: (values) => editDatacenter((text) => withChanges(text, stored, values)).then(saved),
  });
  return (
    <FormDialog title="Placement options" form={form} close={close}>
      <SelectField form={form} name="load" label="HA compares nodes by" options={LOADS} />
      <CheckField form={form} name="onStart" label="Start a stopped HA guest on the best node" />
      <SelectField form={form} name="continuous" label="Continuous rebalancing" options={CONTINUOUS} />
      {form.values.continuous !== "off" && (
        <TextField
          form={form}
          name="threshold"
          label="Above an imbalance of"
          type="number"
          min={0}
          max={100}
          unit="%"
          placeholder="30"
        />
      )}
      <TextField
        form={form}
        name="overcommit"
        label="Memory that plans may assign"
        type="number"
        min={100}
        max={1000}
        unit="%"
        placeholder="Automatic"
        hint="Of each node's capacity. Automatic also counts memory that guests do not use."
      />
      <CheckField form={form} name="required" label="Reject starts that break the failover capacity" />
      <SelectField form={form} name="shutdown" label="HA guests of a node that shuts down" options={SHUTDOWNS} />
    </FormDialog>
  );
}

const labelOf = (options: typeof LOADS, value: string) =>
  options.find((option) => option.value === value)?.label ?? `Invalid: ${value}`;

function describeContinuous({ continuous, load, threshold }: Values): string {
  if (continuous === "off") return "Off";
  if (load === "basic") return "Inactive: it needs configured or measured load";
  return `${labelOf(CONTINUOUS, continuous)} above an imbalance of ${threshold || 30}%`;
}

/** The card. */
export function Options() {
  const query = useQuery(async (signal) => parse((await readDatacenter(signal)).text), [], { watch: DATACENTER });
  const { data, reload } = query;
  const edit = data && can("/", "Sys.Modify") && (
    <Button
      icon="edit"
      disabled={readOnly.value}
      onClick={() => void openDialog((close) => <OptionsDialog stored={data} saved={reload} close={close} />)}
    >
      Edit options
    </Button>
  );
  return (
    <Card title="Options" actions={edit}>
      <Loaded query={query}>
        {(values) => (
          <KeyValues
            items={[
              ["HA compares nodes by", labelOf(LOADS, values.load)],
              ["HA guests start on", values.onStart ? "The best node" : "Their node"],
              ["Continuous rebalancing", describeContinuous(values)],
              ["Assignable memory", values.overcommit ? `${values.overcommit}% of each node's capacity` : "Automatic"],
              ["Failover capacity", values.required ? "Starts that break it are rejected" : "Reported only"],
              ["HA guests at a shutdown", labelOf(SHUTDOWNS, values.shutdown)],
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}
