// The journal of a node in pages, newest first.
import "./host.css";

import { useState } from "preact/hooks";

import { type JournalEntry, SystemService } from "../../gen/quorate/system/v1/system_pb.js";
import { client } from "../api/client.js";
import { can } from "../state/permissions.js";
import { href, navigate, route } from "../state/router.js";
import {
  Button,
  Card,
  type Column,
  Empty,
  FieldRow,
  Loaded,
  millis,
  SelectField,
  Status,
  Table,
  TextField,
  useForm,
  useQuery,
  when,
} from "../ui/index.js";
import { whileOnline } from "./parts.js";

const PAGE = 100;
/** Syslog's priority of a warning; lower ones are errors. */
const WARNING = 4;

const COLUMNS: Column<JournalEntry>[] = [
  { title: "Time", width: 100, cell: ({ time }) => <span class="nowrap">{when(millis(time))}</span> },
  {
    title: "Program",
    width: 160,
    optional: true,
    cell: ({ identifier, pid }) => (pid ? `${identifier}[${pid}]` : identifier),
  },
  {
    title: "Message",
    cell({ priority, message }) {
      const text = <span class="host-message mono">{message}</span>;
      return priority > WARNING ? text : <Status tone={priority < WARNING ? "bad" : "warn"}>{text}</Status>;
    },
  },
];

function Pages({ node, service, until }: { node: string; service: string; until: number }) {
  const [cursors, setCursors] = useState<string[]>([]);
  const beforeCursor = cursors.at(-1);
  const request = {
    service,
    beforeCursor,
    limit: PAGE,
    until: until > 0 ? { seconds: BigInt(Math.floor(until / 1000)) } : undefined,
  };
  const query = useQuery((signal) => client(SystemService, node).readJournal(request, { signal }), [beforeCursor], {
    every: beforeCursor || request.until ? undefined : 5000,
  });
  const older = query.data?.truncated && query.data.entries[0]?.cursor;
  const actions = (
    <>
      <Button disabled={!beforeCursor} onClick={() => setCursors(cursors.slice(0, -1))}>
        Newer
      </Button>
      <Button disabled={!older} onClick={() => older && setCursors([...cursors, older])}>
        Older
      </Button>
    </>
  );
  return (
    <Card title="Journal" flush actions={actions}>
      <Loaded query={query}>
        {({ entries, truncated }) => (
          <Table
            label="Journal"
            rows={[...entries].reverse()}
            rowKey={({ cursor }) => cursor}
            columns={COLUMNS}
            wrap
            empty={
              <Empty title={truncated ? "Earlier entries are only available on the node" : "No entries"} icon="list" />
            }
          />
        )}
      </Loaded>
    </Card>
  );
}

function Journal({ node }: { node: string }) {
  const known = useQuery((signal) => client(SystemService, node).listServices({}, { signal }), [], {
    enabled: can(`/nodes/${node}`, "Sys.Audit"),
  });
  const options = [{ value: "", label: "All" }, ...(known.data?.services.map(({ name }) => name) ?? [])];
  const form = useForm({ initial: { service: "", until: "" }, submit() {} });
  const { until } = form.values;
  // The URL holds the service, so that other views can link to its entries.
  const service = route.value.rest[0] ?? "";
  return (
    <div class="stack">
      <FieldRow>
        <SelectField
          form={{ ...form, values: { service, until } }}
          name="service"
          label="Service"
          options={options}
          onChoose={(name) => navigate(name ? href.sub(name) : href.sub())}
        />
        <TextField form={form} name="until" label="Until" type="datetime-local" />
      </FieldRow>
      <Pages key={`${service} ${until}`} node={node} service={service} until={Date.parse(until)} />
    </div>
  );
}

/** The view. */
export const NodeJournal = whileOnline(Journal);
