// A user's second factors: TOTP and recovery keys.
import { useState } from "preact/hooks";

import type { Factor } from "../../gen/quorate/access/v1/user_pb.js";
import { readOnly } from "../state/quorum.js";
import { session } from "../state/session.js";
import {
  Button,
  Card,
  type Column,
  Copy,
  count,
  Dialog,
  Empty,
  FormDialog,
  Loaded,
  millis,
  Notice,
  openDialog,
  Table,
  TextField,
  Time,
  toast,
  useForm,
  when,
} from "../ui/index.js";
import { change, useAccess, userApi } from "./data.js";
import { AddButton, OwnPassword } from "./parts.js";
import { QrCode } from "./qr.js";
import { newSecret, totpUri } from "./totp.js";

type DialogProps = { user: string; close: () => void };

const TYPES: Record<string, string> = { totp: "Authenticator app (TOTP)", recovery: "Recovery keys" };

const COLUMNS: Column<Factor>[] = [
  {
    title: "Type",
    cell: ({ type, enabled }) => (TYPES[type] ?? `${type} (not supported)`) + (enabled ? "" : ", disabled"),
  },
  {
    title: "Description",
    cell: ({ type, description, keysLeft }) => (type === "recovery" ? `${count(keysLeft, "key")} left` : description),
  },
  { title: "Added", optional: true, cell: ({ created }) => <Time ms={millis(created)} /> },
];

function AddTotp({ user, close }: DialogProps) {
  const [secret] = useState(newSecret);
  const uri = totpUri(`Quorate ${session.value?.cluster ?? ""}`.trim(), user, secret);
  const form = useForm({
    initial: { code: "", description: "", currentPassword: "" },
    async submit({ code, ...rest }) {
      await change(userApi.addTotp({ user, uri, code: code.replace(/\s/g, ""), ...rest }));
      toast(`Logins of ${user} now need a code. Create recovery keys in case the device is lost.`);
    },
  });
  return (
    <FormDialog title="Add authenticator app" form={form} close={close} action="Add" wide>
      <div class="access-totp">
        <QrCode text={uri} label="QR code of the TOTP secret" />
        <div class="stack">
          <p>
            Scan the QR code with an authenticator app, or enter this secret in it. Then type the code that the app
            shows.
          </p>
          <Copy text={secret} />
          <TextField
            form={form}
            name="code"
            label="Code"
            autoComplete="one-time-code"
            placeholder="123456"
            required
            mono
          />
        </div>
      </div>
      <TextField form={form} name="description" label="Description" hint="Optional, such as the name of the device." />
      <OwnPassword form={form} user={user} />
    </FormDialog>
  );
}

function RecoveryKeys({ user, close }: DialogProps) {
  const [keys, setKeys] = useState<string[]>();
  const form = useForm({
    initial: { currentPassword: "" },
    async submit(values) {
      setKeys((await change(userApi.createRecoveryKeys({ user, ...values }))).keys);
      return false;
    },
  });
  if (keys) {
    return (
      <Dialog
        title="Recovery keys"
        close={close}
        footer={
          <Button kind="primary" onClick={close}>
            Done
          </Button>
        }
      >
        <Notice tone="warn">
          Store these keys in a safe place: they are shown only now. Each works once, in place of a code.
        </Notice>
        <div class="access-keys">
          <Copy text={keys.join("\n")} />
        </div>
      </Dialog>
    );
  }
  return (
    <FormDialog title="Create recovery keys" form={form} close={close} action="Create">
      <p>Ten single-use keys let {user} log in without the authenticator app. They replace any earlier keys.</p>
      <OwnPassword form={form} user={user} />
    </FormDialog>
  );
}

function DeleteFactor({ user, factor, others, close }: DialogProps & { factor: Factor; others: Factor[] }) {
  // With only recovery keys left, every login would use one up.
  const isLast = others.every(({ type }) => type === "recovery");
  const form = useForm({
    initial: { currentPassword: "" },
    submit: (values) => change(userApi.deleteFactor({ user, id: isLast ? "" : factor.id, ...values })),
  });
  return (
    <FormDialog title="Delete second factor?" form={form} close={close} action="Delete" danger>
      <p>
        {isLast
          ? `${user} can then log in with a password alone. Any recovery keys are deleted too.`
          : `${user} can then log in only with the remaining factors.`}
      </p>
      <OwnPassword form={form} user={user} />
    </FormDialog>
  );
}

/** The card with the second factors of a user. */
export function Factors({ user }: { user: string }) {
  const query = useAccess((options) => userApi.listFactors({ user }, options), [user]);
  const actions = (
    <>
      {query.data?.factors.some(({ type }) => type === "totp") && (
        <Button
          icon="key"
          disabled={readOnly.value}
          onClick={() => openDialog((close) => <RecoveryKeys user={user} close={close} />)}
        >
          Create recovery keys
        </Button>
      )}
      <AddButton dialog={(close) => <AddTotp user={user} close={close} />}>Add TOTP</AddButton>
    </>
  );
  const unlock = user !== session.value?.user && (
    <Button small onClick={() => change(userApi.unlockFactors({ user }))}>
      Unlock
    </Button>
  );
  const empty = (
    <Empty title="No second factor" icon="shield">
      With an authenticator app, a stolen password is not enough.
    </Empty>
  );
  return (
    <Card title="Second factors" flush actions={actions}>
      <Loaded query={query}>
        {({ factors, totpLocked, lockedUntil }) => {
          const remove = (factor: Factor) =>
            openDialog((close) => (
              <DeleteFactor
                user={user}
                factor={factor}
                others={factors.filter((other) => other !== factor)}
                close={close}
              />
            ));
          return (
            <>
              {(totpLocked || lockedUntil) && (
                <Notice tone="warn" actions={unlock}>
                  {lockedUntil
                    ? `After too many wrong codes, all factors are locked until ${when(millis(lockedUntil))}.`
                    : "After too many wrong codes, TOTP is locked until a recovery key is used."}
                </Notice>
              )}
              <Table
                label="Second factors"
                rows={factors}
                rowKey={({ id }) => id}
                columns={COLUMNS}
                empty={empty}
                menu={(factor) => [
                  { label: "Delete", icon: "trash", danger: true, disabled: readOnly.value, run: () => remove(factor) },
                ]}
              />
            </>
          );
        }}
      </Loaded>
    </Card>
  );
}
