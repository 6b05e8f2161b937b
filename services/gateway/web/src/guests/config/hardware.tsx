/** The Hardware tab of a VM or a container. */
import { findStorage, type GuestProps, isContainer } from "../../state/resources.js";
import { Button, Card, Menu, type MenuItem } from "../../ui/index.js";
import { volumes } from "./disks.js";
import { stem, storageOf, volumeOf } from "./model.js";
import { addDriveItems, addMountPoint } from "./new-disks.js";
import { addNic, nics } from "./nics.js";
import { addDeviceItems, otherDevices } from "./peripherals.js";
import { ConfigPage, SettingList } from "./settings.js";
import { useVolumeSizes } from "./sources.js";
import { blocked, CHANGE_ERRORS, mayChange, type Subject } from "./store.js";
import { CONTAINER_SYSTEM, VM_SYSTEM } from "./system.js";

function Hardware({ subject }: { subject: Subject }) {
  const { guest } = subject;
  const [container, disabled, devices] = [isContainer(guest), blocked(guest), otherDevices(subject)];
  const unused = [...subject.state.current].flatMap(([key, line]) => (stem(key) === "unused" ? volumeOf(key, line) : []));
  const sizes = useVolumeSizes(
    guest,
    unused.filter((volume) => findStorage(guest.node, storageOf(volume))),
  );
  const button = (label: string, key: string, run: (subject: Subject) => unknown) =>
    mayChange(guest, key) && (
      <Button small icon="plus" disabled={disabled} onClick={() => run(subject)}>
        {label}
      </Button>
    );
  const menu = (label: string, all: MenuItem[]) => {
    const items = all.map((item) =>
      item && item !== "-" ? { ...item, disabled: disabled || item.disabled, errors: CHANGE_ERRORS } : item,
    );
    return items.some(Boolean) && <Menu small icon="plus" label={label} items={items} />;
  };
  return (
    <>
      <Card title="System" flush>
        <SettingList subject={subject} settings={container ? CONTAINER_SYSTEM : VM_SYSTEM} />
      </Card>
      <Card
        title="Disks"
        flush
        actions={
          container ? button("Add mount point", "mp0", addMountPoint) : menu("Add drive", addDriveItems(subject))
        }
      >
        <SettingList
          subject={subject}
          settings={volumes(subject, sizes)}
          empty="This guest has no disk and no CD drive."
        />
      </Card>
      <Card title="Network" flush actions={button("Add NIC", "net0", addNic)}>
        <SettingList
          subject={subject}
          settings={nics(subject)}
          empty="This guest has no NIC, so it cannot reach any network."
        />
      </Card>
      {(!container || devices.length > 0) && (
        <Card title="Other devices" flush actions={!container && menu("Add device", addDeviceItems(subject))}>
          <SettingList subject={subject} settings={devices} empty="None. A serial port gives the VM a text console." />
        </Card>
      )}
    </>
  );
}

/** CPU, memory, disks, NICs and other devices. */
export const GuestHardware = ({ guest }: GuestProps) => (
  <ConfigPage guest={guest}>{(subject) => <Hardware subject={subject} />}</ConfigPage>
);
